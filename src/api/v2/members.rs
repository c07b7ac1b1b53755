//! The endpoints `/v2/members`, `/v2/machines` and `/v2/stats/self`. As in v3, any user may read them, but changing
//! members requires the root role.

use http::request::Parts;
use http::{Method, Response, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::access::V2User;
use super::error::{INSUFFICIENT_CREDENTIALS, is_auth_error};
use super::request::content_type;
use super::{V2Api, V2Body, line, text, wrong_method};
use crate::api::rpc::{Caller, Rule};
use crate::base::ids::MemberId;
use crate::client_error::ClientError;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::cluster_server::Cluster;

#[derive(Deserialize)]
struct PeerUrls {
    #[serde(rename = "peerURLs")]
    urls: Vec<String>,
}

impl V2Api {
    pub(super) async fn members(
        &self,
        path: &str,
        head: &Parts,
        body: &[u8],
        caller: &Caller,
    ) -> Response<V2Body> {
        let result = async {
            let user = self.log_in(head, caller).await?;
            if matches!(head.method, Method::GET | Method::HEAD) {
                return self.describe(path);
            }
            self.auth.guard.check_linearizable(Rule::Admin, user.request(()).extensions()).await?;
            tracing::info!(method = %head.method, client = %caller, "administrative request to the v2 API");
            self.change_member(&user, path["/v2/members".len()..].trim_matches('/'), head, body).await
        };
        result.await.unwrap_or_else(|status: Status| error_response(&status))
    }

    fn describe(&self, path: &str) -> Result<Response<V2Body>, Status> {
        let (members, status) = (&self.cluster.members, self.kv.consensus.status());
        let found = match path.trim_end_matches('/') {
            "/v2/machines" => {
                let mut urls: Vec<_> =
                    members.list().into_iter().flat_map(|member| member.client_ur_ls).collect();
                urls.sort();
                return Ok(text(StatusCode::OK, &urls.join(", ")));
            }
            "/v2/members" => json!({ "members": members.list().iter().map(to_json).collect::<Vec<_>>() }),
            "/v2/members/leader" => {
                to_json(&members.get(status.leader).ok_or_else(|| Status::unavailable("During election"))?)
            }
            "/v2/stats/self" => {
                let local = members.get(self.kv.headers.member).unwrap_or_default();
                let state = if status.is_leader { "StateLeader" } else { "StateFollower" };
                let leader = json!({ "leader": format!("{:x}", status.leader.0) });
                json!({ "name": local.name, "id": format!("{:x}", local.id), "state": state, "leaderInfo": leader })
            }
            _ => return Err(Status::not_found("Not found")),
        };
        Ok(json_response(StatusCode::OK, &found))
    }

    async fn change_member(
        &self,
        user: &V2User,
        id: &str,
        head: &Parts,
        body: &[u8],
    ) -> Result<Response<V2Body>, Status> {
        let kind = content_type(head);
        if head.method != Method::DELETE && kind != "application/json" {
            return Ok(message(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                &format!("Bad Content-Type {kind}, accept application/json"),
            ));
        }
        let urls = || {
            let given = serde_json::from_slice::<PeerUrls>(body);
            given.map(|given| given.urls).map_err(|error| Status::invalid_argument(error.to_string()))
        };
        if head.method == Method::POST {
            let add = pb::MemberAddRequest { peer_ur_ls: urls()?, is_learner: false };
            let added = self.cluster.member_add(user.request(add)).await?.into_inner().member;
            return Ok(json_response(StatusCode::CREATED, &to_json(&added.unwrap_or_default())));
        }
        if id.is_empty() {
            return Ok(wrong_method("GET,POST"));
        }
        let members = self.cluster.members.now();
        let id = match u64::from_str_radix(id, 16).map(MemberId) {
            Ok(id) if members.contains(id) => id.0,
            Ok(removed) if head.method == Method::DELETE && members.is_removed(removed) => {
                return Ok(message(StatusCode::GONE, &format!("Member permanently removed: {id}")));
            }
            _ => return Err(Status::not_found(format!("No such member: {id}"))),
        };
        if head.method == Method::DELETE {
            self.cluster.member_remove(user.request(pb::MemberRemoveRequest { id })).await?;
        } else {
            self.cluster
                .member_update(user.request(pb::MemberUpdateRequest { id, peer_ur_ls: urls()? }))
                .await?;
        }
        Ok(text(StatusCode::NO_CONTENT, ""))
    }
}

fn to_json(member: &pb::Member) -> Value {
    json!({ "id": format!("{:x}", member.id), "name": member.name, "peerURLs": member.peer_ur_ls, "clientURLs": member.client_ur_ls })
}

fn json_response(status: StatusCode, value: &Value) -> Response<V2Body> {
    super::json(status, V2Body::Whole(line(value)))
}

fn message(status: StatusCode, text: &str) -> Response<V2Body> {
    json_response(status, &json!({ "message": text }))
}

fn error_response(status: &Status) -> Response<V2Body> {
    let code = match status.code() {
        _ if is_auth_error(status) => return message(StatusCode::UNAUTHORIZED, INSUFFICIENT_CREDENTIALS),
        _ if status.message() == ClientError::PeerURLExist.text() => StatusCode::CONFLICT,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    message(code, status.message())
}

#[cfg(test)]
mod golden_tests;
