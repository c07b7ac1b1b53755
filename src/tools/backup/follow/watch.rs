//! A watch of all keys, whose events are grouped by revision and converted to the changes that etcd stores.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use prost::Message;
use tokio::sync::oneshot;
use tonic::Streaming;

use super::connection::{Connection, within};
use super::error::SourceError;
use crate::base::ids::FullRevision;
use crate::net::client::StreamedCall;
use crate::storage::StoredChange;
use crate::wire::etcdserverpb::watch_request::RequestUnion;
use crate::wire::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::wire::{EncodedEvent, EventType, KeyValue};

/// The largest backlog, in revisions, that a watch may catch up on. etcd scans a watcher's whole backlog again for each
/// 1,000 revisions that it sends, and blocks writes meanwhile (etcd issue 22264).
pub(super) const MAX_BACKLOG: i64 = 10_000;
/// A backlog of up to this many revisions may be requested without claiming the catch-up in the target. With etcd's
/// default request limit of 1.5 MiB, it has at most 48 MiB of values.
pub(super) const SMALL_BACKLOG: i64 = 32;
/// A batch takes no further responses once it has this many revisions.
const BATCH_REVISIONS: usize = 1000;
/// An event counts as at least this many bytes towards `--max-recv-bytes`, because even a tiny one needs memory.
const MIN_EVENT_BYTES: usize = 100;

pub(super) struct KeyWatch {
    connection: Arc<Connection>,
    responses: Streaming<Bytes>,
    received: VecDeque<WatchedRevision>,
    /// Ends the stream of requests when dropped. An open request stream would keep the watch and its connection alive
    /// in the server, although nobody reads the responses.
    _close: oneshot::Sender<()>,
}

/// All changes of one revision, in their order within the transaction.
pub(super) struct WatchedRevision {
    pub revision: i64,
    pub changes: Vec<WatchedChange>,
}

pub(super) struct WatchedChange {
    pub stored: StoredChange,
    pub key: Bytes,
    /// The ID of the lease that a put has attached to the key, or 0.
    pub lease: i64,
}

impl KeyWatch {
    /// Starts a watch at `start_revision`. It does not ask for fragments, which cost etcd ten times the CPU for a
    /// large deletion, so each response holds whole revisions.
    pub async fn open(connection: &Arc<Connection>, start_revision: i64) -> Result<Self, SourceError> {
        let all_keys = Bytes::from_static(b"\0");
        let create = WatchCreateRequest {
            key: all_keys.clone(),
            range_end: all_keys,
            start_revision,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (_close, closed) = oneshot::channel();
        let requests =
            stream::iter([request.encode_to_vec().into()]).chain(stream::pending()).take_until(closed);
        let responses =
            within(connection.timeout, connection.stream(WatchRequest::PATH, requests, None)).await?;
        Ok(Self { connection: connection.clone(), responses, received: VecDeque::new(), _close })
    }

    /// Returns how long a watch may stay silent although the member has newer revisions. That is longer than the
    /// timeout of a call, because a response can be large.
    pub fn max_silence(connection: &Connection) -> Duration {
        connection.timeout * 2
    }

    pub async fn next(&mut self) -> Result<WatchedRevision, SourceError> {
        loop {
            match self.received.pop_front() {
                Some(revision) => return Ok(revision),
                None => self.receive().await?,
            }
        }
    }

    /// Waits for the next revision, and returns it with the later ones that have already arrived.
    pub async fn next_batch(&mut self) -> Result<Vec<WatchedRevision>, SourceError> {
        while self.received.is_empty() {
            self.receive().await?;
        }
        while self.received.len() < BATCH_REVISIONS && self.receive().now_or_never().transpose()?.is_some() {}
        Ok(self.received.drain(..).collect())
    }

    /// Reads one response. This method is cancel safe.
    async fn receive(&mut self) -> Result<(), SourceError> {
        let response =
            WatchResponse::decode(self.responses.message().await?.ok_or(SourceError::WatchEnded)?)?;
        if response.compact_revision > 0 {
            return Err(SourceError::Compacted(response.compact_revision));
        }
        if response.canceled {
            return Err(SourceError::Cancelled(response.cancel_reason));
        }
        self.connection.check_cluster(response.header.as_ref())?;
        if response.events.len() > self.connection.max_response_bytes() / MIN_EVENT_BYTES {
            return Err(SourceError::TooLarge);
        }
        response.events.into_iter().try_for_each(|event| self.add(&event))
    }

    fn add(&mut self, event: &EncodedEvent) -> Result<(), SourceError> {
        let event = event.decode()?;
        let encoded = event.kv.unwrap_or_default();
        let KeyValue { key, mod_revision: revision, lease, .. } = encoded.decode()?;
        let tombstone = event.r#type == EventType::Delete as i32;
        // A deletion event includes its revision, but a stored deletion has only the key.
        let pair = match tombstone {
            true => KeyValue { key: key.clone(), ..KeyValue::default() }.encode_to_vec().into(),
            false => encoded.as_bytes().clone(),
        };
        if self.received.back().is_none_or(|last| last.revision != revision) {
            self.received.push_back(WatchedRevision { revision, changes: Vec::new() });
        }
        let changes = &mut self.received.back_mut().expect("the revision was just added").changes;
        let at = FullRevision::new(revision, changes.len() as u32);
        changes.push(WatchedChange { stored: StoredChange { at, tombstone, pair }, key, lease });
        Ok(())
    }
}
