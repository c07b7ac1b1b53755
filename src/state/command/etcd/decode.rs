//! Translates an etcd entry into the command with the same effect. The translation depends only on the entry.

use aws_lc_rs::digest::{self, SHA256};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;

use super::{ADD_LEARNER, ADD_VOTER, EtcdEntryKind, EtcdMember, REMOVE, UPDATE, fields, names, unwrap};
use crate::state::command::{AuthChange, Command, Kind, MemberChange};
use crate::wire::etcd_raft::{
    ConfChange, InternalRaftRequest, LoggedRequest, LoggedV2Request, RequestHeader,
};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::log::Requester;
use crate::wire::log::auth_change::Kind as Auth;
use crate::wire::log::member_change::Kind as Change;
use crate::wire::membershippb::{Attributes, ClusterMemberAttrSetRequest, ClusterVersionSetRequest};

/// etcd's defaults for the learner limit, the minimum lease TTL and the bcrypt cost, which etcd members take from their
/// flags when they apply an entry. For the first two, `apply` also takes this member's own flags into account.
const MAX_LEARNERS: u64 = 1;
const MIN_LEASE_TTL: i64 = 2;
const BCRYPT_COST: u32 = 10;
/// The protobuf field number of `txn` in `InternalRaftRequest`.
const TXN_FIELD: u32 = 6;

/// Translates an etcd entry into one command, or into none if the entry changes nothing that Decklog stores.
///
/// # Errors
/// Why Decklog cannot apply the entry.
pub(in crate::state::command) fn commands(kind: EtcdEntryKind, data: Bytes) -> Result<Vec<Command>, String> {
    let command = match kind {
        EtcdEntryKind::Normal if data.is_empty() => None,
        EtcdEntryKind::Normal => decode_normal(data)?,
        EtcdEntryKind::ConfChange => Some(Kind::MemberChange(member_change(data)?).into()),
    };
    Ok(command.into_iter().collect())
}

/// Returns the v2 request in a wrapped etcd entry, if it may change the keys or users of etcd's v2 API.
pub(crate) fn v2_write(entry: &Bytes) -> Option<LoggedV2Request> {
    let (EtcdEntryKind::Normal, data) = unwrap(entry)? else { return None };
    let LoggedRequest::V2(request) = decode_request(data).ok()?.request? else { return None };
    (request.method != "QGET" && !request.path.starts_with(b"/0/")).then_some(request)
}

fn decode_normal(data: Bytes) -> Result<Option<Command>, String> {
    let InternalRaftRequest { header, request, login } = decode_request(data.clone())?;
    let RequestHeader { username, auth_revision, has_outer_txn, .. } = header.unwrap_or_default();
    let kind = match (login, request) {
        (Some(login), _) => Some(auth(Auth::Login(login))),
        (None, Some(LoggedRequest::Txn(mut outer))) if has_outer_txn => {
            match outer.success.pop().and_then(|operation| operation.request) {
                Some(Request::RequestTxn(txn)) => Some(Kind::Txn(txn)),
                _ => return Err("its outer transaction is empty".to_owned()),
            }
        }
        (None, Some(request)) => kind(request, &data)?,
        (None, None) => {
            return Err("it has a request that this version of Decklog does not support".to_owned());
        }
    };
    let requester = (!username.is_empty()).then(|| {
        let user = String::from_utf8_lossy(&names::escape(username)).into_owned();
        Box::new(Requester { user, auth_revision })
    });
    Ok(kind.map(|kind| Command { requester, ..kind.into() }))
}

fn decode_request(data: Bytes) -> Result<InternalRaftRequest, String> {
    if let Ok(request) = InternalRaftRequest::decode(data.clone()) {
        return Ok(request);
    }
    // As in etcd, an entry that does not decode as an `InternalRaftRequest` is tried as a bare v2 request.
    if let Ok(request) = LoggedV2Request::decode(data.clone())
        && !request.method.is_empty()
    {
        return Ok(InternalRaftRequest { request: Some(LoggedRequest::V2(request)), ..Default::default() });
    }
    // Unlike prost, etcd accepts names that are not UTF-8, and any nesting depth. Escape the names, and decode the
    // transaction separately.
    let (rest, txn) = fields::take_field(names::translate_entry(data, names::escape)?, TXN_FIELD)?;
    let mut request = InternalRaftRequest::decode(rest).map_err(fields::error_text)?;
    if let Some(txn) = txn {
        request.request = Some(LoggedRequest::Txn(fields::decode_deep_txn(txn, 0)?));
    }
    Ok(request)
}

fn kind(request: LoggedRequest, entry: &[u8]) -> Result<Option<Kind>, String> {
    use LoggedRequest as Logged;
    Ok(Some(match request {
        Logged::V2(request) => return translate_v2(request),
        Logged::Range(_)
        | Logged::Authenticate(_)
        | Logged::AuthStatus(_)
        | Logged::UserGet(_)
        | Logged::UserList(_)
        | Logged::RoleGet(_)
        | Logged::RoleList(_) => return Ok(None),
        Logged::Put(request) => Kind::Put(request),
        Logged::DeleteRange(request) => Kind::DeleteRange(request),
        Logged::Txn(request) => Kind::Txn(request),
        Logged::Compact(request) => Kind::Compact(request),
        Logged::LeaseGrant(pb::LeaseGrantRequest { id, ttl }) => {
            Kind::LeaseGrant(pb::LeaseGrantRequest { id, ttl: ttl.max(MIN_LEASE_TTL) })
        }
        Logged::LeaseRevoke(request) => Kind::LeaseRevoke(request),
        Logged::LeaseCheckpoint(request) => Kind::LeaseCheckpoint(request),
        Logged::Alarm(request) => Kind::Alarm(request),
        Logged::ClusterVersion(request) => Kind::ClusterVersion(request),
        Logged::MemberAttributes(request) => Kind::MemberAttributes(request),
        Logged::Downgrade(request) => Kind::Downgrade(request),
        Logged::AuthEnable(request) => auth(Auth::Enable(request)),
        Logged::AuthDisable(request) => auth(Auth::Disable(request)),
        Logged::UserAdd(mut request) => {
            let password = std::mem::take(&mut request.password);
            let password_hash = match request.options.is_some_and(|options| options.no_password) {
                true => Some(String::new()),
                false => password_hash(password, &request.hashed_password, entry),
            };
            let Some(hashed_password) = password_hash else { return Ok(None) };
            auth(Auth::UserAdd(pb::AuthUserAddRequest { hashed_password, ..request }))
        }
        Logged::ChangePassword(mut request) => {
            let password = std::mem::take(&mut request.password);
            let Some(hashed_password) = password_hash(password, &request.hashed_password, entry) else {
                return Ok(None);
            };
            auth(Auth::ChangePassword(pb::AuthUserChangePasswordRequest { hashed_password, ..request }))
        }
        Logged::UserDelete(request) => auth(Auth::UserDelete(request)),
        Logged::GrantRole(request) => auth(Auth::GrantRole(request)),
        Logged::RevokeRole(request) => auth(Auth::RevokeRole(request)),
        Logged::RoleAdd(request) => auth(Auth::RoleAdd(request)),
        Logged::RoleDelete(request) => auth(Auth::RoleDelete(request)),
        Logged::GrantPermission(request) => auth(Auth::GrantPermission(request)),
        Logged::RevokePermission(request) => auth(Auth::RevokePermission(request)),
    }))
}

fn auth(change: Auth) -> Kind {
    Kind::Auth(AuthChange { kind: Some(change) })
}

/// Returns the bcrypt hash to store for a user's password, or `None` if etcd would reject the request.
///
/// etcd 3.5 puts the hash into the entry in base64. If the decoded text is not a valid hash, it matches no password.
/// etcd 3.4 puts the plain password into the entry. The salt is then derived from the entry, so that all members store
/// the same hash.
fn password_hash(password: String, base64: &str, entry: &[u8]) -> Option<String> {
    if password.is_empty() {
        return Some(String::from_utf8_lossy(&BASE64_STANDARD.decode(base64).ok()?).into_owned());
    }
    let (password, digest) = (names::unescape(password.into()), digest::digest(&SHA256, entry));
    let salt = std::array::from_fn(|index| digest.as_ref()[index]);
    let password_hash = bcrypt::hash_with_salt(password, BCRYPT_COST, salt);
    Some(
        password_hash
            .map(|password_hash| password_hash.format_for_version(bcrypt::Version::TwoA))
            .unwrap_or_default(),
    )
}

/// Translates the v2 requests that set member attributes or the cluster version. Clients' v2 keys are separate from all
/// other data, so writes to them produce no command.
fn translate_v2(
    LoggedV2Request { method, path, value, .. }: LoggedV2Request,
) -> Result<Option<Kind>, String> {
    let path = String::from_utf8_lossy(&path);
    let member = path.strip_prefix("/0/members/").and_then(|rest| rest.strip_suffix("/attributes"));
    match (method.as_str(), member.and_then(|id| u64::from_str_radix(id, 16).ok())) {
        ("PUT", Some(member_id)) => {
            let EtcdMember { name, client_urls, .. } = decode_member(&value)?;
            let member_attributes = Some(Attributes { name, client_urls });
            Ok(Some(Kind::MemberAttributes(ClusterMemberAttrSetRequest { member_id, member_attributes })))
        }
        ("PUT", None) if path == "/0/version" => {
            let ver = String::from_utf8_lossy(&value).into_owned();
            Ok(Some(Kind::ClusterVersion(ClusterVersionSetRequest { ver })))
        }
        _ => Ok(None),
    }
}

fn member_change(data: Bytes) -> Result<MemberChange, String> {
    let ConfChange { kind, member: id, context, .. } =
        ConfChange::decode(data).map_err(|error| error.to_string())?;
    let kind = match kind {
        REMOVE => Change::Remove(id),
        UPDATE => Change::Update(pb::Member { id, ..decode_member(&context)?.into() }),
        ADD_VOTER | ADD_LEARNER => match decode_member(&context)? {
            member if member.is_promotion => Change::Promote(id),
            member => Change::Add(pb::Member { id, is_learner: kind == ADD_LEARNER, ..member.into() }),
        },
        _ => return Err(format!("it has a membership change of unknown type {kind}")),
    };
    Ok(MemberChange { kind: Some(kind), max_learners: Some(MAX_LEARNERS), rejoins: false })
}

fn decode_member(json: &[u8]) -> Result<EtcdMember, String> {
    serde_json::from_slice(json).map_err(|error| format!("its member is invalid: {error}"))
}
