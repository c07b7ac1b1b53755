//! Lets members query each other's status, for the console's member table and for `background/stalled_loop`.
//!
//! The status is a plain HTTP route, because members of 0.8.0 request and serve it there. It uses the same connection
//! and metadata as gRPC calls.

use std::future::poll_fn;
use std::time::Duration;

use http::{HeaderMap, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tower_service::Service;

use super::requests::root_cause;
use super::{PeerService, Peers};
use crate::base::ids::MemberId;
use crate::wire::console::MemberStatus;

/// Peer route for a member's status. The response to a GET is an encoded `MemberStatus`.
pub(crate) const STATUS_PATH: &str = "/decklog/status";
const MAX_STATUS_BYTES: usize = 64 << 10;
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl Peers {
    /// Fetches another member's status. The error text explains why the status is unavailable.
    pub(crate) async fn status_of(&self, member: MemberId) -> Result<MemberStatus, String> {
        if self.runs_etcd(member) {
            return Err("it runs etcd, which reports its status only to clients".to_owned());
        }
        let mut channel = self.channel(member).ok_or("it is not connected")?;
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = Uri::from_static(STATUS_PATH);
        *request.headers_mut() = self.request(member, ()).into_parts().0.into_headers();
        let describe = |error: tonic::transport::Error| root_cause(&error).to_string();
        let call = async {
            poll_fn(|context| channel.poll_ready(context)).await.map_err(describe)?;
            let (head, body) = channel.call(request).await.map_err(describe)?.into_parts();
            let body = Limited::new(body, MAX_STATUS_BYTES).collect().await;
            let body = body.map_err(|error| error.to_string())?.to_bytes();
            match head.status {
                StatusCode::OK => MemberStatus::decode(body).map_err(|error| error.to_string()),
                other => Err(format!("it responded with {other}")),
            }
        };
        let result = tokio::time::timeout(STATUS_TIMEOUT, call).await;
        result.unwrap_or_else(|_elapsed| Err("it has not responded".to_owned()))
    }
}

impl PeerService {
    /// Checks that a status request comes from another member of the cluster.
    pub(crate) async fn check_status_request(&self, headers: HeaderMap) -> Result<(), Status> {
        self.check_member(&MetadataMap::from_headers(headers)).await
    }
}
