//! Translates a command into the entry of etcd with the same effect. Pure.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;

use super::{ADD_LEARNER, ADD_VOTER, EtcdEntryKind, EtcdMember, REMOVE, UPDATE, wrap};
use crate::state::command::{Command, Kind};
use crate::wire::etcd_raft::{ConfChange, InternalRaftRequest, LoggedRequest, RequestHeader};
use crate::wire::etcdserverpb as pb;
use crate::wire::log::Requester;
use crate::wire::log::auth_change::Kind as Auth;
use crate::wire::log::member_change::Kind as Change;

/// The wrapped entry for a command, with this request id. `None` if etcd has no such command.
/// etcd's entries are valid in any term. So only the leader of `only_in_term` may append such a command.
pub(crate) fn entry_of(command: Command, id: u64) -> Option<Bytes> {
    let Command { kind, only_in_term, requester } = command;
    let mut login = None;
    let request = match kind? {
        Kind::MemberChange(change) => {
            return Some(wrap(
                EtcdEntryKind::ConfChange,
                conf_change(change.kind?, id)?.encode_to_vec().into(),
            ));
        }
        Kind::Put(request) => LoggedRequest::Put(request),
        Kind::DeleteRange(request) => LoggedRequest::DeleteRange(request),
        Kind::Txn(request) => LoggedRequest::Txn(request),
        Kind::Compact(request) => LoggedRequest::Compact(request),
        Kind::LeaseGrant(request) => LoggedRequest::LeaseGrant(request),
        Kind::LeaseRevoke(request) => LoggedRequest::LeaseRevoke(request),
        Kind::LeaseCheckpoint(request) => LoggedRequest::LeaseCheckpoint(request),
        Kind::Alarm(request) => LoggedRequest::Alarm(request),
        Kind::MemberAttributes(request) => LoggedRequest::MemberAttributes(request),
        Kind::ClusterVersion(request) => LoggedRequest::ClusterVersion(request),
        Kind::Downgrade(request) => LoggedRequest::Downgrade(request),
        Kind::Auth(change) => {
            let change = change.kind?;
            if let Auth::Login(own) = &change {
                login = Some(own.clone());
            }
            auth(change)
        }
    };
    // As in etcd, the leader's own commands are root's. The revision is never outdated.
    let root = || Requester { user: "root".to_owned(), auth_revision: u64::MAX };
    let Requester { user, auth_revision } =
        if only_in_term == 0 { requester.map(|by| *by).unwrap_or_default() } else { root() };
    let header = Some(RequestHeader { id, username: user, auth_revision });
    let request = InternalRaftRequest { header, request: Some(request), login };
    Some(wrap(EtcdEntryKind::Normal, request.encode_to_vec().into()))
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
        // Decklog's tokens mean nothing to etcd, which sees a query of the alarms.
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
