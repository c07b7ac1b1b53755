//! Gives the page the status of each member. The page never chooses an address.

use prost::Message;
use serde_json::{Map, Value, json};
use tonic::Status;

use super::relay::{method, status_of, to_json};
use crate::net::client::{EtcdClient, MemberAnswer, MemberClients, UnaryCall};
use crate::tools::standby::StandbyHealth;
use crate::wire::etcdserverpb::{MemberListRequest, StatusRequest};
use crate::wire::moving::MoveStatusRequest;

/// The answers by member id: `status`, `move` and, for a standby, `standby`; or `error`.
pub(super) async fn survey(client: &EtcdClient, members: &MemberClients) -> Result<Value, Status> {
    let list = client.call(MemberListRequest::default()).await.map_err(status_of)?;
    let mut answers = Map::new();
    for (member, answer) in list.members.iter().zip(members.ask_all(&list).await) {
        let mut fields = match &answer {
            Ok(MemberAnswer { status, decklog, .. }) => json!({
                "status": json_of::<StatusRequest>(status)?,
                "move": decklog.as_ref().map(json_of::<MoveStatusRequest>).transpose()?,
            }),
            Err(why) => json!({ "error": why }),
        };
        if let Some(standby) = answer.ok().filter(|_| member.is_standby()) {
            fields["standby"] = json!(StandbyHealth::ask(&standby.client).await);
        }
        answers.insert(member.id.to_string(), fields);
    }
    Ok(Value::Object(answers))
}

fn json_of<C: UnaryCall>(response: &C::Response) -> Result<Value, Status> {
    to_json(&method(C::PATH)?, &response.encode_to_vec())
}
