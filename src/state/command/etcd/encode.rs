//! Translates a command into the etcd entry with the same effect. The translation depends only on its arguments.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;

use super::{
    ADD_LEARNER, ADD_VOTER, EtcdEntryKind, EtcdMember, REMOVE, UPDATE, has_top_level_put, names, operations,
    wrap,
};
use crate::state::command::{Command, Kind};
use crate::wire::etcd_raft::{ConfChange, InternalRaftRequest, LoggedRequest, RequestHeader};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::log::Requester;
use crate::wire::log::auth_change::Kind as Auth;
use crate::wire::log::member_change::Kind as Change;

/// Encodes a command as a wrapped etcd entry with the request ID `id`. Returns `None` if etcd has no such command.
///
/// A command may be restricted to one raft term (`only_in_term`), but etcd's entries are valid in any term. Only the
/// leader of that term may therefore append such a command.
pub(crate) fn encode_entry(command: Command, id: u64) -> Option<Bytes> {
    let Command { kind, only_in_term, requester } = command;
    let (mut login, mut has_outer_txn) = (None, false);
    let has_names = requester.is_some() || matches!(kind, Some(Kind::Auth(_)));
    let request = match kind? {
        Kind::MemberChange(change) => {
            return Some(wrap(
                EtcdEntryKind::ConfChange,
                conf_change(change.kind?, id)?.encode_to_vec().into(),
            ));
        }
        Kind::Put(request) => LoggedRequest::Put(request),
        Kind::DeleteRange(request) => LoggedRequest::DeleteRange(request),
        Kind::Txn(request) => match first_put_key(&request).filter(|_| !has_top_level_put(&request)) {
            Some(key) => {
                has_outer_txn = true;
                LoggedRequest::Txn(outer_txn(request, key))
            }
            None => LoggedRequest::Txn(request),
        },
        Kind::Compact(request) => LoggedRequest::Compact(request),
        Kind::LeaseGrant(request) => LoggedRequest::LeaseGrant(request),
        Kind::LeaseRevoke(request) => LoggedRequest::LeaseRevoke(request),
        Kind::LeaseCheckpoint(request) => LoggedRequest::LeaseCheckpoint(request),
        // Normalize the enum values. Decklog reads an unknown value as the default, but etcd would crash on it.
        Kind::Alarm(request) => LoggedRequest::Alarm(pb::AlarmRequest {
            action: request.action().into(),
            alarm: request.alarm().into(),
            ..request
        }),
        Kind::MemberAttributes(request) => LoggedRequest::MemberAttributes(request),
        Kind::ClusterVersion(request) => LoggedRequest::ClusterVersion(request),
        Kind::Downgrade(request) => LoggedRequest::Downgrade(request),
        Kind::Auth(change) => {
            let change = change.kind?;
            if let Auth::Login(request_login) = &change {
                login = Some(request_login.clone());
            }
            auth(change)
        }
    };
    // As in etcd, the leader's own commands run as root. The maximum auth revision is never rejected as outdated.
    let root = || Requester { user: "root".to_owned(), auth_revision: u64::MAX };
    let Requester { user, auth_revision } =
        if only_in_term == 0 { requester.map(|by| *by).unwrap_or_default() } else { root() };
    let header =
        RequestHeader { id, username: user.into(), auth_revision, is_of_decklog: true, has_outer_txn };
    let request = InternalRaftRequest { header: Some(header), request: Some(request), login };
    let mut entry = Bytes::from(request.encode_to_vec());
    if has_names {
        entry = names::translate_entry(entry, names::unescape).expect("the entry was just encoded");
    }
    Some(wrap(EtcdEntryKind::Normal, entry))
}

fn first_put_key(txn: &pb::TxnRequest) -> Option<Bytes> {
    operations(txn).find_map(|operation| match operation {
        Request::RequestPut(put) => Some(put.key.clone()),
        Request::RequestTxn(nested) => first_put_key(nested),
        _ => None,
    })
}

/// Wraps `txn` in an equivalent transaction that has a top-level put in a branch that never runs. Under the NOSPACE
/// alarm, only some etcd versions reject a nested put, but all reject a top-level one, so the members agree. `key` must
/// be one that `txn` already needs write permission for.
fn outer_txn(txn: pb::TxnRequest, key: Bytes) -> pb::TxnRequest {
    let branch = |request| vec![pb::RequestOp { request: Some(request) }];
    pb::TxnRequest {
        compare: Vec::new(),
        success: branch(Request::RequestTxn(txn)),
        failure: branch(Request::RequestPut(pb::PutRequest { key, ..Default::default() })),
    }
}

fn auth(change: Auth) -> LoggedRequest {
    match change {
        Auth::Enable(request) => LoggedRequest::AuthEnable(request),
        Auth::Disable(request) => LoggedRequest::AuthDisable(request),
        Auth::UserAdd(mut request) => {
            request.hashed_password = BASE64_STANDARD.encode(&request.hashed_password);
            LoggedRequest::UserAdd(request)
        }
        Auth::ChangePassword(mut request) => {
            request.hashed_password = BASE64_STANDARD.encode(&request.hashed_password);
            LoggedRequest::ChangePassword(request)
        }
        Auth::UserDelete(request) => LoggedRequest::UserDelete(request),
        Auth::GrantRole(request) => LoggedRequest::GrantRole(request),
        Auth::RevokeRole(request) => LoggedRequest::RevokeRole(request),
        Auth::RoleAdd(request) => LoggedRequest::RoleAdd(request),
        Auth::RoleDelete(request) => LoggedRequest::RoleDelete(request),
        Auth::GrantPermission(request) => LoggedRequest::GrantPermission(request),
        Auth::RevokePermission(request) => LoggedRequest::RevokePermission(request),
        // etcd cannot use Decklog's tokens, so it sees a login as a harmless query of the alarms.
        Auth::Login(_) => LoggedRequest::Alarm(pb::AlarmRequest::default()),
    }
}

fn conf_change(change: Change, id: u64) -> Option<ConfChange> {
    let (kind, member) = match change {
        Change::Remove(member) => {
            return Some(ConfChange { id, kind: REMOVE, member, context: Bytes::new() });
        }
        Change::Add(member) => (if member.is_learner { ADD_LEARNER } else { ADD_VOTER }, member.into()),
        Change::Update(member) => (UPDATE, member.into()),
        Change::Promote(id) => (ADD_VOTER, EtcdMember { id, is_promotion: true, ..EtcdMember::default() }),
        Change::Mixed(_) => return None,
    };
    let context = serde_json::to_vec(&member).expect("a member has only texts and numbers").into();
    Some(ConfChange { id, kind, member: member.id, context })
}
