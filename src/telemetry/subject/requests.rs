//! Extracts the subject (the keys and IDs to log) from each kind of request and command.

use bytes::Bytes;
use prost::Message;

use super::CallSubject;
use crate::state::command::{Kind, MemberChange};
use crate::state::members::size::size_in_change;
use crate::wire::log::auth_change::Kind as AuthKind;
use crate::wire::log::member_change::Kind as MemberKind;
use crate::wire::{console, etcdserverpb as pb, moving, size, usage, v3electionpb, v3lockpb};

/// The maximum number of peer URLs that are logged for a request.
const MAX_URLS: usize = 16;

impl CallSubject {
    /// Returns the subject of an encoded request to a method such as `Put`. The subject is empty if the message cannot
    /// be decoded.
    pub fn of_request(method: &str, message: &Bytes) -> Self {
        Self::of_key_request(method, message)
            .or_else(|| auth_change(method, message).map(|change| Self::of_auth_change(&change)))
            .or_else(|| Self::of_other_request(method, message))
            .unwrap_or_default()
    }

    /// Returns the subject of a command whose outcome is not known. For a transaction, it includes both branches.
    pub fn of_command(kind: &Kind) -> Self {
        let mut subject = Self::default();
        match kind {
            Kind::Put(put) => subject.add_put(put),
            Kind::DeleteRange(delete) => subject.add_deletion(delete, None),
            Kind::Txn(txn) => subject.add_txn(txn),
            Kind::Compact(compact) => return subject.with("compact_revision", compact.revision),
            Kind::LeaseGrant(grant) => return subject.with("ttl", grant.ttl),
            Kind::LeaseRevoke(revoke) => return subject.with_id("lease", revoke.id),
            Kind::Alarm(alarm) => {
                let subject = subject.with("action", alarm.action().as_str_name());
                return subject.with("alarm", alarm.alarm().as_str_name()).with_id("member", alarm.member_id);
            }
            Kind::MemberChange(change) => return Self::of_member_change(change),
            Kind::Downgrade(downgrade) => return subject.with("version", downgrade.ver.as_str()),
            Kind::Auth(change) => return change.kind.as_ref().map(Self::of_auth_change).unwrap_or_default(),
            Kind::LeaseCheckpoint(_) | Kind::MemberAttributes(_) | Kind::ClusterVersion(_) => {}
        }
        subject
    }

    pub fn of_range(range: &pb::RangeRequest) -> Self {
        let mut subject = Self::default().with_range("get", &range.key, &range.range_end);
        for (name, number) in [("limit", range.limit), ("at_revision", range.revision)] {
            subject = if number > 0 { subject.with(name, number) } else { subject };
        }
        for (name, is_set) in [("keys_only", range.keys_only), ("count_only", range.count_only)] {
            subject = if is_set { subject.with(name, true) } else { subject };
        }
        subject
    }

    /// Returns the subject of a call on the lock or election `name`.
    pub fn of_queue(name: &Bytes) -> Self {
        Self::default().with_range("queue", name, &Bytes::new())
    }

    pub fn of_member_change(change: &MemberChange) -> Self {
        let of = |action: &str, id: u64| Self::default().with("action", action).with_id("member", id);
        if let Some(size) = change.kind.as_ref().and_then(size_in_change) {
            return of("resize", 0).with("size", size);
        }
        match &change.kind {
            Some(MemberKind::Add(member)) => {
                of("add", member.id).with_urls(&member.peer_ur_ls).with("learner", member.is_learner)
            }
            Some(MemberKind::Update(member)) => of("update", member.id).with_urls(&member.peer_ur_ls),
            Some(MemberKind::Remove(id)) => of("remove", *id),
            Some(MemberKind::Promote(id)) => of("promote", *id),
            Some(MemberKind::Mixed(version)) => of("mix", 0).with("version", version.as_str()),
            None => Self::default(),
        }
    }

    fn with_urls(self, urls: &[String]) -> Self {
        self.with("peer_urls", urls[..urls.len().min(MAX_URLS)].join(","))
    }

    fn of_key_request(method: &str, message: &Bytes) -> Option<Self> {
        let key = |operation, key: Bytes| Self::default().with_range(operation, &key, &Bytes::new());
        Some(match method {
            "Range" => Self::of_range(&decode(message)?),
            "Put" => Self::of_command(&Kind::Put(decode(message)?)),
            "DeleteRange" => Self::of_command(&Kind::DeleteRange(decode(message)?)),
            "Txn" => Self::of_command(&Kind::Txn(decode(message)?)),
            "Space" => key("prefix", decode::<usage::SpaceRequest>(message)?.prefix),
            "Load" => key("prefix", decode::<usage::LoadRequest>(message)?.prefix),
            "Search" => {
                let console::SearchRequest { from, to, .. } = decode(message)?;
                // Replace empty bounds with `\0`, which means the lowest key as a start, and no upper bound as an end.
                let [from, to] = [from, to].map(|bound| bound.max(Bytes::from_static(&[0])));
                Self::default().with_range("get", &from, &to).with("keys_only", true)
            }
            "Lock" => Self::of_queue(&decode::<v3lockpb::LockRequest>(message)?.name),
            "Unlock" => key("delete", decode::<v3lockpb::UnlockRequest>(message)?.key),
            "Campaign" => Self::of_queue(&decode::<v3electionpb::CampaignRequest>(message)?.name),
            "Leader" => Self::of_queue(&decode::<v3electionpb::LeaderRequest>(message)?.name),
            "Proclaim" => key("put", decode::<v3electionpb::ProclaimRequest>(message)?.leader?.key),
            "Resign" => key("delete", decode::<v3electionpb::ResignRequest>(message)?.leader?.key),
            _ => return None,
        })
    }

    fn of_other_request(method: &str, message: &Bytes) -> Option<Self> {
        let subject = Self::default();
        Some(match method {
            "Compact" => Self::of_command(&Kind::Compact(decode(message)?)),
            "LeaseGrant" => Self::of_command(&Kind::LeaseGrant(decode(message)?)),
            "LeaseRevoke" => Self::of_command(&Kind::LeaseRevoke(decode(message)?)),
            "LeaseTimeToLive" => subject.with_id("lease", decode::<pb::LeaseTimeToLiveRequest>(message)?.id),
            "Alarm" => Self::of_command(&Kind::Alarm(decode(message)?)),
            "MemberAdd" => {
                let add = decode::<pb::MemberAddRequest>(message)?;
                subject.with_urls(&add.peer_ur_ls).with("learner", add.is_learner)
            }
            "MemberUpdate" => {
                let update = decode::<pb::MemberUpdateRequest>(message)?;
                subject.with_id("member", update.id).with_urls(&update.peer_ur_ls)
            }
            "MemberRemove" => subject.with_id("member", decode::<pb::MemberRemoveRequest>(message)?.id),
            "MemberPromote" => subject.with_id("member", decode::<pb::MemberPromoteRequest>(message)?.id),
            "MoveLeader" => subject.with_id("member", decode::<pb::MoveLeaderRequest>(message)?.target_id),
            "Downgrade" => {
                let downgrade = decode::<pb::DowngradeRequest>(message)?;
                subject.with("action", downgrade.action().as_str_name()).with("version", downgrade.version)
            }
            "SetSize" => subject.with("size", decode::<size::SetSizeRequest>(message)?.size),
            "SetMixed" => subject.with("version", decode::<moving::SetMixedRequest>(message)?.mixed),
            "UserGet" => subject.with("target_user", decode::<pb::AuthUserGetRequest>(message)?.name),
            "RoleGet" => subject.with("role", decode::<pb::AuthRoleGetRequest>(message)?.role),
            _ => return None,
        })
    }

    fn of_auth_change(change: &AuthKind) -> Self {
        let user = |name: &str| Self::default().with("target_user", name);
        let role = |name: &str| Self::default().with("role", name);
        match change {
            AuthKind::Enable(_) | AuthKind::Disable(_) | AuthKind::Login(_) => Self::default(),
            AuthKind::UserAdd(request) => user(&request.name),
            AuthKind::UserDelete(request) => user(&request.name),
            AuthKind::ChangePassword(request) => user(&request.name),
            AuthKind::GrantRole(request) => user(&request.user).with("role", request.role.as_str()),
            AuthKind::RevokeRole(request) => user(&request.name).with("role", request.role.as_str()),
            AuthKind::RoleAdd(request) => role(&request.name),
            AuthKind::RoleDelete(request) => role(&request.role),
            AuthKind::GrantPermission(request) => {
                let grant = request.perm.clone().unwrap_or_default();
                let subject = role(&request.name).with("permission", grant.perm_type().as_str_name());
                subject.with_range("grant", &grant.key, &grant.range_end)
            }
            AuthKind::RevokePermission(request) => {
                role(&request.role).with_range("revoke", &request.key, &request.range_end)
            }
        }
    }
}

fn auth_change(method: &str, message: &Bytes) -> Option<AuthKind> {
    Some(match method {
        "UserAdd" => AuthKind::UserAdd(decode(message)?),
        "UserDelete" => AuthKind::UserDelete(decode(message)?),
        "UserChangePassword" => AuthKind::ChangePassword(decode(message)?),
        "UserGrantRole" => AuthKind::GrantRole(decode(message)?),
        "UserRevokeRole" => AuthKind::RevokeRole(decode(message)?),
        "RoleAdd" => AuthKind::RoleAdd(decode(message)?),
        "RoleDelete" => AuthKind::RoleDelete(decode(message)?),
        "RoleGrantPermission" => AuthKind::GrantPermission(decode(message)?),
        "RoleRevokePermission" => AuthKind::RevokePermission(decode(message)?),
        _ => return None,
    })
}

fn decode<M: Message + Default>(message: &Bytes) -> Option<M> {
    M::decode(message.clone()).ok()
}
