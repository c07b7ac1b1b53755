//! The replicated state of a member, as clients can read it.

use decklog::internal::wire::authpb::Permission;
use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::{KeyValue, etcdserverpb as pb};
use tonic::Status;
use tonic::transport::Channel;

use super::calls::{ROLES, USERS, with_token};
use crate::support::until::wait_for;

#[derive(Debug, PartialEq)]
pub struct Contents {
    revision: i64,
    /// The compacted revision and the hash. The hash is 0 if there are no keys, because etcd's value then depends on
    /// the progress of its compaction.
    hash: (i64, u32),
    pairs: Vec<KeyValue>,
    leases: Vec<i64>,
    auth_revision: u64,
    /// `None` for a user or role that does not exist.
    roles_of_users: Vec<Option<Vec<String>>>,
    permissions: Vec<Option<Vec<Permission>>>,
}

/// Reads a member's replicated state, retrying during elections. First deactivates all alarms, because they can block
/// reads.
pub async fn contents(channel: &Channel, token: Option<&str>) -> Contents {
    let mut last = None;
    let read = wait_for(async || read(channel, token).await.map_err(|status| last = Some(status)).ok()).await;
    read.unwrap_or_else(|| panic!("the member cannot be read: {last:?}"))
}

async fn read(channel: &Channel, token: Option<&str>) -> Result<Contents, Status> {
    let (mut maintenance, mut auth) =
        (MaintenanceClient::new(channel.clone()), AuthClient::new(channel.clone()));
    let alarms = maintenance.alarm(with_token(pb::AlarmRequest::default(), token)).await?.into_inner().alarms;
    for pb::AlarmMember { member_id, alarm } in alarms {
        let request = pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
        maintenance.alarm(with_token(request, token)).await?;
    }
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let range = KvClient::new(channel.clone()).range(with_token(all, token)).await?.into_inner();
    let hash = maintenance.hash_kv(with_token(pb::HashKvRequest { revision: 0 }, token)).await?.into_inner();
    let leases =
        LeaseClient::new(channel.clone()).lease_leases(with_token(pb::LeaseLeasesRequest {}, token)).await?;
    let mut leases: Vec<_> = leases.into_inner().leases.iter().map(|lease| lease.id).collect();
    leases.sort_unstable();
    let (mut roles_of_users, mut permissions) = (Vec::new(), Vec::new());
    for name in USERS.map(str::to_owned) {
        let user = auth.user_get(with_token(pb::AuthUserGetRequest { name }, token)).await;
        roles_of_users.push(if_found(user)?.map(|user| user.roles));
    }
    for role in ROLES.map(str::to_owned) {
        let role = auth.role_get(with_token(pb::AuthRoleGetRequest { role }, token)).await;
        permissions.push(if_found(role)?.map(|role| role.perm));
    }
    Ok(Contents {
        revision: range.header.expect("a header").revision,
        hash: (hash.compact_revision, if range.kvs.is_empty() { 0 } else { hash.hash }),
        pairs: range.kvs.iter().map(|pair| pair.decode().expect("a valid pair")).collect(),
        leases,
        auth_revision: auth
            .auth_status(with_token(pb::AuthStatusRequest {}, token))
            .await?
            .get_ref()
            .auth_revision,
        roles_of_users,
        permissions,
    })
}

fn if_found<T>(result: Result<tonic::Response<T>, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.message().ends_with("name not found") => Ok(None),
        result => Ok(Some(result?.into_inner())),
    }
}
