//! Polls each member's status for the console. The addresses come from the member list, never from the browser.

use prost::Message;
use serde_json::{Map, Value, json};
use tonic::Status;

use super::relay::{method, status_of, to_json};
use crate::net::client::{EtcdClient, MemberClients, MemberResponse, UnaryCall};
use crate::tools::standby::StandbyHealth;
use crate::wire::etcdserverpb::{MemberListRequest, StatusRequest};
use crate::wire::moving::MoveStatusRequest;

/// Returns a JSON object keyed by member ID. Each value has the fields `status`, `move` (the migration status) and, for
/// a permanent learner, `standby` (its health). If the member could not be queried, it has only `error`.
pub(super) async fn poll_members(client: &EtcdClient, members: &MemberClients) -> Result<Value, Status> {
    let list = client.call(MemberListRequest::default()).await.map_err(status_of)?;
    let mut statuses = Map::new();
    for (member, response) in list.members.iter().zip(members.query_all(&list).await) {
        let mut fields = match &response {
            Ok(MemberResponse { status, decklog, .. }) => json!({
                "status": json_of::<StatusRequest>(status)?,
                "move": decklog.as_ref().map(json_of::<MoveStatusRequest>).transpose()?,
            }),
            Err(why) => json!({ "error": why }),
        };
        if let Some(standby) = response.ok().filter(|_| member.is_standby()) {
            fields["standby"] = json!(StandbyHealth::fetch(&standby.client).await);
        }
        statuses.insert(member.id.to_string(), fields);
    }
    Ok(Value::Object(statuses))
}

fn json_of<C: UnaryCall>(response: &C::Response) -> Result<Value, Status> {
    to_json(&method(C::PATH)?, &response.encode_to_vec())
}
