//! A client with all endpoints, which fails over to the next member only where etcd's Go client does. Each call starts
//! at the first endpoint, so tests put the faulty member there.

use std::error::Error;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use futures_util::FutureExt;
use tokio::time::timeout;
use tokio_stream::{StreamExt, once, pending};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::support::until::{LIMIT, wait_for};

/// The key that the client writes and watches. Its value is empty.
pub const KEY: &str = "roaming";
/// After this time, the calls are retried. They may block on a member that does not yet consider itself unhealthy.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);

pub struct RoamingClient {
    endpoints: Vec<Channel>,
    watch: Streaming<pb::WatchResponse>,
    /// The watch has delivered everything through this revision.
    seen: i64,
}

impl RoamingClient {
    /// Opens the watch.
    pub async fn connect(endpoints: Vec<Channel>) -> Self {
        let mut watch = watch(&endpoints, 0).await;
        let created = watch.message().await.expect("the watch is created").expect("the stream is open");
        Self { endpoints, watch, seen: created.header.expect("a header").revision }
    }

    /// Waits until a write, a read and a renewal succeed, and until the watch has delivered that write.
    pub async fn check(&mut self) {
        let mut failure = None;
        let revision = wait_for(async || {
            while let Some(message) = self.watch.message().now_or_never() {
                self.handle_watch_message(message).await;
            }
            timeout(ATTEMPT_TIMEOUT, self.call_all())
                .await
                .ok()?
                .map_err(|status| failure = Some(status))
                .ok()
        })
        .await;
        let revision = revision.unwrap_or_else(|| panic!("a client with all endpoints fails: {failure:?}"));
        while self.seen < revision {
            let message = timeout(LIMIT, self.watch.message()).await.expect("no watch stays open and silent");
            self.handle_watch_message(message).await;
        }
    }

    async fn handle_watch_message(&mut self, message: Result<Option<pb::WatchResponse>, Status>) {
        match message {
            Ok(Some(response)) if response.events.is_empty() => {}
            Ok(Some(response)) => self.seen = response.header.expect("a header").revision,
            Err(status) if is_retryable_read(&status) => {
                self.watch = watch(&self.endpoints[1..], self.seen + 1).await;
                if is_disconnected(&status) {
                    self.endpoints.remove(0);
                }
            }
            ended => panic!("etcd's client would give up this watch: {ended:?}"),
        }
    }

    /// Puts a value of `bytes` bytes, and returns the revision.
    pub async fn put(&self, key: &'static str, bytes: usize) -> Result<i64, Status> {
        let put = pb::PutRequest { key: key.into(), value: vec![7; bytes].into(), ..Default::default() };
        let call = async |channel| KvClient::new(channel).put(put.clone()).await;
        Ok(try_endpoints(&self.endpoints, is_disconnected, call)
            .await?
            .into_inner()
            .header
            .expect("a header")
            .revision)
    }

    async fn call_all(&self) -> Result<i64, Status> {
        let revision = self.put(KEY, 0).await?;
        let range = pb::RangeRequest { key: KEY.into(), ..Default::default() };
        let read = async |channel| KvClient::new(channel).range(range.clone()).await;
        let found = try_endpoints(&self.endpoints, is_retryable_read, read).await?.into_inner();
        assert!(found.header.expect("a header").revision >= revision, "the read is stale");
        // Renewing an unknown lease goes through the leader like any other renewal.
        let renew = async |channel| {
            let renewals = once(pb::LeaseKeepAliveRequest { id: i64::MAX });
            LeaseClient::new(channel).lease_keep_alive(renewals).await?.into_inner().message().await
        };
        try_endpoints(&self.endpoints, is_retryable_read, renew).await?;
        Ok(revision)
    }
}

async fn watch(endpoints: &[Channel], start_revision: i64) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let open = async |channel| WatchClient::new(channel).watch(once(create.clone()).chain(pending())).await;
    try_endpoints(endpoints, is_retryable_read, open).await.expect("a member accepts the watch").into_inner()
}

async fn try_endpoints<T>(
    endpoints: &[Channel],
    is_retryable: fn(&Status) -> bool,
    call: impl AsyncFn(Channel) -> Result<T, Status>,
) -> Result<T, Status> {
    for endpoint in endpoints {
        match call(endpoint.clone()).await {
            Err(status) if is_retryable(&status) => {}
            result => return result,
        }
    }
    Err(Status::unavailable("all endpoints have refused the call"))
}

/// Checks for a connection error, the only kind that has a source. The Go client skips endpoints that it is not
/// connected to.
fn is_disconnected(status: &Status) -> bool {
    status.source().is_some()
}

fn is_retryable_read(status: &Status) -> bool {
    is_disconnected(status) || status.code() == Code::Unavailable
}
