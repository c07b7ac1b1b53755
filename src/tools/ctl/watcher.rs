//! A watch that reconnects when its server fails. It resumes at the next revision, so no event is lost or repeated.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use tokio::sync::watch;

use super::failure::{CtlResult, Exit, FAILED};
use crate::net::client::{self, EtcdClient, ResponseStream};
use crate::wire::etcdserverpb::watch_request::RequestUnion;
use crate::wire::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use crate::wire::{Event, EventType, KeyValue};

const RECONNECT_DELAY: Duration = Duration::from_millis(100);

pub(super) struct ResumingWatch {
    client: EtcdClient,
    /// The request that creates or resumes the watch. Its `start_revision` advances to the next revision to receive.
    request: WatchCreateRequest,
    responses: Option<ResponseStream<WatchResponse>>,
    /// Each notification on this channel sends a progress request to the server.
    progress: Arc<watch::Sender<()>>,
}

impl ResumingWatch {
    pub(super) fn new(
        client: &EtcdClient,
        request: WatchCreateRequest,
        progress: Arc<watch::Sender<()>>,
    ) -> Self {
        Self { client: client.with_timeout(None), request, responses: None, progress }
    }

    pub(super) fn for_range(
        client: &EtcdClient,
        (key, range_end): (Bytes, Bytes),
        start_revision: i64,
    ) -> Self {
        let request = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        Self::new(client, request, Arc::default())
    }

    /// Creates the watch unless it is already open, and waits until a server has confirmed it.
    pub(super) async fn create(&mut self) -> CtlResult {
        let request = |union| WatchRequest { request_union: Some(union) };
        let progress_requests = || {
            let next = move |mut receiver: watch::Receiver<()>| async move {
                receiver.changed().await.ok()?;
                Some((request(RequestUnion::ProgressRequest(WatchProgressRequest {})), receiver))
            };
            stream::unfold(self.progress.subscribe(), next).boxed()
        };
        let mut may_log_in = true;
        while self.responses.is_none() {
            let create = request(RequestUnion::CreateRequest(self.request.clone()));
            let mut responses = self.client.open(create, progress_requests).await?;
            let first =
                responses.next().await?.ok_or_else(|| Exit::new(FAILED, "the server closed the watch"))?;
            if !first.canceled {
                if self.request.start_revision == 0 {
                    self.request.start_revision = first.header.unwrap_or_default().revision + 1;
                }
                self.responses = Some(responses);
            } else if client::is_stale_token(&first.cancel_reason) && std::mem::take(&mut may_log_in) {
                self.client.drop_token();
            } else {
                return Err(Exit::new(FAILED, first.cancel_reason));
            }
        }
        Ok(())
    }

    /// Returns the next response, and reconnects after a temporary error. A response with `canceled` set is the last
    /// one.
    pub(super) async fn next(&mut self) -> CtlResult<WatchResponse> {
        loop {
            self.create().await?;
            match self.responses.as_mut().expect("the watch has been created").next().await {
                Ok(Some(response)) => {
                    let seen = match response.events.last() {
                        Some(event) => change(&event.decode()?)?.1.mod_revision,
                        None => response.header.unwrap_or_default().revision,
                    };
                    self.request.start_revision = self.request.start_revision.max(seen.saturating_add(1));
                    return Ok(response);
                }
                Err(error) if !error.is_temporary() => return Err(error.into()),
                _ => {
                    self.responses = None;
                    self.client.switch_endpoint();
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
            }
        }
    }

    /// Returns the events of the next response, or `None` if the server has canceled the watch, for example after a
    /// compaction.
    pub(super) async fn changes(&mut self) -> CtlResult<Option<Vec<(EventType, KeyValue)>>> {
        let response = self.next().await?;
        let changes = response.events.iter().map(|event| change(&event.decode()?));
        (!response.canceled).then(|| changes.collect()).transpose()
    }
}

pub(super) fn change(event: &Event) -> CtlResult<(EventType, KeyValue)> {
    Ok((event.r#type(), event.kv.clone().unwrap_or_default().decode()?))
}
