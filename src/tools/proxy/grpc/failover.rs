//! Decides when the proxy fails a client over to another member.
//!
//! A learner, or a member that is partitioned from the majority, responds to pings but cannot serve requests. A failed
//! call does not prove that this is the case: healthy members also fail calls during an election, and clients give up
//! waiting for a lock. Failing over has a cost, because etcd extends a token's lifetime only on the member that
//! receives the token.
//!
//! There is therefore one rule. After a call has failed or was cancelled, the client's next call waits for a probe,
//! which is a linearizable read. **The client fails over only if its member fails the probe and another member passes
//! it.** The result affects no other client.

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use http::header::{CONTENT_TYPE, TE};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::link::{MemberConnection, connect};
use super::{Proxy, messages};
use crate::client_error::ClientError;
use crate::tools::proxy::endpoints::{ENDPOINT_TIMEOUT, Endpoint};
use crate::wire::etcdserverpb::RangeRequest;

/// The delay before a member is probed again while an election is in progress.
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Chooses the member for a client's next calls. `suspect` is the client's current member, if that is still connected.
/// The client leaves it only if it disconnects, or fails a linearizable read that another member serves. Returns `None`
/// if no member accepts a connection.
pub(super) async fn choose(
    proxy: Arc<Proxy>,
    suspect: Option<MemberConnection>,
    alive: watch::Receiver<()>,
) -> Option<MemberConnection> {
    if let Some(member) = suspect {
        let mut others = proxy.endpoints.ranked();
        others.retain(|other| !Arc::ptr_eq(other, &member.endpoint));
        if others.is_empty() || is_serving(read_after_election(&member)).await {
            return Some(member);
        }
        if let Some(other) = first_serving(&proxy, others, alive.clone()).await {
            let (from, to) = (&member.endpoint.name, &other.endpoint.name);
            tracing::info!(
                from,
                to,
                "moved a client because its member did not respond to a linearizable read"
            );
            return Some(other);
        }
        if member.is_open() {
            return Some(member);
        }
    }
    proxy.endpoints.try_each(|endpoint| connect(&proxy, endpoint, alive.clone())).await
}

/// Returns a new connection to the first of `endpoints` that serves a linearizable read.
pub(super) async fn first_serving(
    proxy: &Proxy,
    endpoints: Vec<Arc<Endpoint>>,
    alive: watch::Receiver<()>,
) -> Option<MemberConnection> {
    for endpoint in endpoints {
        if let Some(member) =
            endpoint.attempt(ENDPOINT_TIMEOUT, connect(proxy, endpoint.clone(), alive.clone())).await
            && is_serving(read(&member)).await
        {
            return Some(member);
        }
    }
    None
}

/// Checks whether a linearizable read shows in time that its member can serve. The proxy sends no credentials, so an
/// authorization error also counts as success: Decklog and etcd check permissions only after a majority has confirmed
/// the read.
async fn is_serving(read: impl Future<Output = Option<Status>>) -> bool {
    timeout(ENDPOINT_TIMEOUT, read).await.ok().flatten().is_some_and(|status| {
        matches!(status.code(), Code::Ok | Code::PermissionDenied)
            || status.message() == ClientError::UserEmpty.text()
    })
}

async fn read_after_election(member: &MemberConnection) -> Option<Status> {
    loop {
        let status = read(member).await?;
        if ![ClientError::NoLeader.text(), ClientError::LeaderChanged.text()].contains(&status.message()) {
            return Some(status);
        }
        sleep(ELECTION_RETRY_DELAY).await;
    }
}

/// Sends the linearizable read that etcd's proxy uses as its health check. A member without a leader rejects it
/// immediately. Returns `None` if the call finishes without a status.
async fn read(member: &MemberConnection) -> Option<Status> {
    let request = Request::post("/etcdserverpb.KV/Range").header(CONTENT_TYPE, "application/grpc");
    let request = request.header(TE, "trailers").header("hasleader", "true").body(());
    let range =
        messages::encode(&RangeRequest { key: "a".into(), count_only: true, ..RangeRequest::default() });
    let mut call = member.clone().call(request.expect("the headers are valid").into_parts().0)?;
    // Ignore a write error, because a member may respond before it has read the request. The response gives the
    // outcome.
    drop(call.requests.send_data(range.expect("the request is short"), true));
    let (head, mut body) = call.response.await.ok()?.into_parts();
    while let Some(Ok(_)) = body.data().await {}
    Status::from_header_map(&body.trailers().await.ok().flatten().unwrap_or(head.headers))
}
