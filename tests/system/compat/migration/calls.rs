//! Generates random calls that may change the replicated state. They are sent as raw bytes, because some are not valid
//! protobuf.

use std::fmt::Debug;

use bytes::Bytes;
use decklog::internal::wire::authpb::Permission;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::{EncodedKeyValue as Encoded, etcdserverpb as pb};
use prost::Message;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::compat::sequences::Generator;
use crate::compat::sequences::txn::avoid_etcd_crash;
use crate::support::until::LIMIT;

/// Each user has its name as its password. The first one stays an administrator.
pub const USERS: [&str; 3] = ["root", "ann", "bob"];
pub const ROLES: [&str; 2] = ["first", "second"];
const TXN: &str = "KV/Txn";

pub enum Call {
    Plain {
        method: &'static str,
        message: Bytes,
        text: String,
    },
    /// A put, and a compaction at its revision. etcd loses a key if the compacted revision deletes it and puts it again.
    Compaction,
}

/// The kind of member that receives a call. Calls that would crash etcd or corrupt its data are not sent to etcd.
#[derive(Clone, Copy, PartialEq)]
pub enum Receiver {
    Decklog,
    OnlyEtcd,
    OneOfSeveralEtcds,
}

impl Debug for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Plain { method, text, .. } => write!(f, "{method} {text:.2000}"),
            Self::Compaction => write!(f, "a put and a compaction"),
        }
    }
}

impl Call {
    fn new(method: &'static str, request: &(impl Message + Debug)) -> Self {
        Self::Plain { method, message: request.encode_to_vec().into(), text: format!("{request:?}") }
    }

    pub fn needs_root(&self) -> bool {
        matches!(self, Self::Plain { method, .. } if !method.starts_with("KV/") && !method.starts_with("Lease/"))
    }

    /// Replaces the empty ranges of a transaction with single keys. An import refuses empty ranges unless root sent
    /// them.
    pub fn without_empty_ranges(self) -> Self {
        let Self::Plain { method: TXN, message, .. } = &self else { return self };
        // The deepest transactions have only a put.
        let Ok(mut txn) = pb::TxnRequest::decode(message.clone()) else { return self };
        clear_empty_ranges(&mut txn);
        Self::new(TXN, &txn)
    }

    /// Sends the call. Returns the error message if the member rejects it.
    pub async fn send(&self, channel: &Channel, token: Option<&str>) -> Result<(), String> {
        let sent = tokio::time::timeout(LIMIT, self.try_send(channel, token)).await;
        sent.expect("the member answers").map_err(|status| status.message().to_owned())
    }

    async fn try_send(&self, channel: &Channel, token: Option<&str>) -> Result<(), Status> {
        let Self::Plain { method, message, .. } = self else {
            let mut kv = KvClient::new(channel.clone());
            let put = kv.put(with_token(put_of("p"), token)).await?.into_inner();
            let revision = put.header.expect("a header").revision;
            return kv
                .compact(with_token(pb::CompactionRequest { revision, physical: true }, token))
                .await
                .map(drop);
        };
        let mut client = tonic::client::Grpc::new(channel.clone());
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = format!("/etcdserverpb.{method}").parse().expect("a valid path");
        let request = with_token(Encoded::from_encoded(message.clone()), token);
        client.unary(request, path, tonic_prost::ProstCodec::<Encoded, Encoded>::default()).await.map(drop)
    }
}

fn clear_empty_ranges(txn: &mut pb::TxnRequest) {
    let clear = |key: &Bytes, end: &mut Bytes| {
        if *end <= *key && **end != [0] {
            end.clear();
        }
    };
    txn.compare.iter_mut().for_each(|compare| clear(&compare.key, &mut compare.range_end));
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut operation.request {
            Some(Operation::RequestRange(range)) => clear(&range.key, &mut range.range_end),
            Some(Operation::RequestDeleteRange(delete)) => clear(&delete.key, &mut delete.range_end),
            Some(Operation::RequestTxn(nested)) => clear_empty_ranges(nested),
            Some(Operation::RequestPut(_)) | None => {}
        }
    }
}

pub fn with_token<T>(message: T, token: Option<&str>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    }
    request
}

fn put_of(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), ..Default::default() }
}

fn txn_of(operations: impl IntoIterator<Item = Operation>) -> pb::TxnRequest {
    let success =
        operations.into_iter().map(|operation| pb::RequestOp { request: Some(operation) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

/// Returns a transaction that deletes all keys, and then puts the key that `Call::Compaction` writes.
pub fn replace_all_keys() -> Call {
    let all = pb::DeleteRangeRequest { key: "a".into(), range_end: "\0".into(), prev_kv: false };
    Call::new(TXN, &txn_of([Operation::RequestDeleteRange(all), Operation::RequestPut(put_of("p"))]))
}

pub fn put_and_read_at(revision: i64) -> Call {
    let range = pb::RangeRequest { key: "k".into(), revision, ..Default::default() };
    Call::new(TXN, &txn_of([Operation::RequestPut(put_of("k")), Operation::RequestRange(range)]))
}

fn add_user(name: &str) -> Call {
    let request = pb::AuthUserAddRequest { name: name.into(), password: name.into(), ..Default::default() };
    Call::new("Auth/UserAdd", &request)
}

fn grant_role(user: &str, role: &str) -> Call {
    Call::new("Auth/UserGrantRole", &pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn grant_permission(role: &str, permission: Permission) -> Call {
    let request = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(permission) };
    Call::new("Auth/RoleGrantPermission", &request)
}

/// Returns the calls that create the users and enable authentication. ann may write all generated keys, and bob may
/// read them.
pub fn auth_setup() -> Vec<Call> {
    let all = |perm_type| Permission { perm_type, key: "p".into(), range_end: "q".into() };
    let roles = ROLES.map(|name| Call::new("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: name.into() }));
    let grants = [
        grant_role("root", "root"),
        grant_role("ann", ROLES[0]),
        grant_role("bob", ROLES[1]),
        grant_permission(ROLES[0], all(1)),
        grant_permission(ROLES[1], all(0)),
        Call::new("Auth/AuthEnable", &pb::AuthEnableRequest {}),
    ];
    USERS.map(add_user).into_iter().chain(roles).chain(grants).collect()
}

impl Generator {
    pub fn call(&mut self, receiver: Receiver) -> Call {
        match self.below(100) {
            0..15 => Call::new("KV/Put", &self.put()),
            15..20 => Call::new("KV/DeleteRange", &self.delete_range()),
            20..55 => Call::new(TXN, &self.unusual_txn(receiver)),
            55..57 => Call::Compaction,
            57..66 => {
                let ttl = self.pick(&[6000, 9_000_000_000, 9_000_000_001]);
                Call::new(
                    "Lease/LeaseGrant",
                    &pb::LeaseGrantRequest { id: self.pick(&[101, 102, 103, -7]), ttl },
                )
            }
            66..72 => Call::new("Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: self.lease_id() }),
            72..84 => Call::new("Maintenance/Alarm", &self.alarm(receiver)),
            _ => self.auth_change(),
        }
    }

    fn unusual_txn(&mut self, receiver: Receiver) -> pb::TxnRequest {
        let mut txn = match self.below(5) {
            0 => txn_of([Operation::RequestPut(self.put())]),
            1 => {
                let (inner, depth) =
                    (txn_of([Operation::RequestPut(self.put())]), self.pick(&[1, 1, 40, 60, 126]));
                (0..depth).fold(inner, |inner, _| txn_of([Operation::RequestTxn(inner)]))
            }
            _ => self.txn(3),
        };
        if receiver == Receiver::OneOfSeveralEtcds {
            // Only the etcd member that serves the client checks the revision of a range, so members could diverge.
            for operation in txn.success.iter_mut().chain(&mut txn.failure) {
                if let Some(Operation::RequestRange(range)) = &mut operation.request {
                    range.revision = 0;
                }
            }
        }
        if receiver == Receiver::Decklog { txn } else { avoid_etcd_crash(txn) }
    }

    /// Generates an alarm request. Most deactivate an alarm, so that most writes succeed. Only Decklog gets unknown
    /// alarm types, because they crash etcd.
    fn alarm(&mut self, receiver: Receiver) -> pb::AlarmRequest {
        let is_invalid = receiver == Receiver::Decklog && self.one_in(8);
        let alarm = if is_invalid { 7 } else { self.pick(&[1, 1, 2]) };
        let action = if is_invalid { self.pick(&[1, 7]) } else { self.pick(&[1, 2, 2, 2]) };
        pb::AlarmRequest { action, member_id: if self.one_in(8) { 8 } else { 7 }, alarm }
    }

    fn auth_change(&mut self) -> Call {
        let (user, role) = (self.pick(&USERS[1..]), self.pick(&ROLES));
        let key = self.key();
        let (range_end, perm_type) = (self.range_end(&key), self.pick(&[0, 1, 2, 2, 2, 7]));
        match self.below(24) {
            0..3 => add_user(user),
            3 => Call::new("Auth/UserDelete", &pb::AuthUserDeleteRequest { name: user.into() }),
            4..7 => Call::new("Auth/RoleAdd", &pb::AuthRoleAddRequest { name: role.into() }),
            7 => Call::new("Auth/RoleDelete", &pb::AuthRoleDeleteRequest { role: role.into() }),
            8..12 => grant_role(user, role),
            12 => {
                let request = pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
                Call::new("Auth/UserRevokeRole", &request)
            }
            13 => {
                let request = pb::AuthRoleRevokePermissionRequest { role: role.into(), key, range_end };
                Call::new("Auth/RoleRevokePermission", &request)
            }
            14 => {
                let (name, hashed_password) = (user.into(), "no base64".into());
                let request =
                    pb::AuthUserChangePasswordRequest { name, hashed_password, ..Default::default() };
                Call::new("Auth/UserChangePassword", &request)
            }
            15..18 => Call::Plain {
                method: self.pick(&["Auth/RoleAdd", "Auth/RoleDelete", "Auth/UserAdd", "Auth/UserDelete"]),
                message: Bytes::from_static(b"\x0a\x04caf\xe9"),
                text: "a name that is not UTF-8".to_owned(),
            },
            // etcd orders permissions with equal keys arbitrarily once a role has more than 12. Only the second role,
            // which gets few permissions, may therefore have equal keys.
            18 => grant_permission(ROLES[1], Permission { perm_type, key, range_end }),
            _ => {
                let range_end = if key.len() > 4 { self.whole_prefix_end() } else { Bytes::new() };
                grant_permission(ROLES[0], Permission { perm_type, key, range_end })
            }
        }
    }
}
