//! When a client moves to another member.
//!
//! A learner, or a member that is cut off from the majority, answers pings but cannot serve. A failed call does not
//! prove that: healthy members also fail calls during an election, and clients give up waiting for a lock. Moving has
//! a cost, because etcd extends a token's lifetime only at the member that receives it.
//!
//! So there is one rule. After a call has failed or was abandoned, the client's next call waits for a linearizable
//! read. **The client moves only if its member fails that read, and another member answers it.** The result affects
//! no other client.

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

/// The pause before a member is asked again during an election.
const ELECTION_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The member for a client's next calls. `suspect` is its present member, if that is still connected. `None` if no
/// member accepts a connection.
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

/// A new connection to the first of these members that answers the read.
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

/// The proxy has no user. Decklog and etcd check permissions only after a majority has confirmed the read, so such a
/// refusal counts as an answer.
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

/// The read of etcd's proxy for its health check. A member without a leader refuses it at once. `None` if the call
/// ends without a status.
async fn read(member: &MemberConnection) -> Option<Status> {
    let request = Request::post("/etcdserverpb.KV/Range").header(CONTENT_TYPE, "application/grpc");
    let request = request.header(TE, "trailers").header("hasleader", "true").body(());
    let range =
        messages::encode(&RangeRequest { key: "a".into(), count_only: true, ..RangeRequest::default() });
    let mut call = member.clone().call(request.expect("the headers are valid").into_parts().0)?;
    // A member may answer before it has read the request. The response tells what has happened.
    drop(call.requests.send_data(range.expect("the request is short"), true));
    let (head, mut body) = call.response.await.ok()?.into_parts();
    while let Some(Ok(_)) = body.data().await {}
    Status::from_header_map(&body.trailers().await.ok().flatten().unwrap_or(head.headers))
}
