//! Sample calls that exercise every permission check, with arguments that change little of the server's state.

use bytes::Bytes;
use decklog::internal::wire::health::HealthCheckRequest;
use decklog::internal::wire::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use pb::request_op::Request as Operation;
use pb::watch_request::RequestUnion;
use prost::Message;

pub const OWN_LEASE: i64 = 71;
pub const OTHERS_LEASE: i64 = 72;
const UNKNOWN_ID: i64 = 404;

#[derive(Clone)]
pub struct Call {
    pub name: String,
    pub path: &'static str,
    pub message: Bytes,
    /// Keeps the request stream open. Otherwise the server ends the call.
    pub stays_open: bool,
    /// Describes the relevant part of a response.
    pub describe: fn(Bytes) -> String,
}

fn call(path: &'static str, description: &str, message: &impl Message) -> Call {
    let name = format!("{} {description}", path.rsplit('/').next().unwrap_or_default());
    let message = message.encode_to_vec().into();
    Call { name, path, message, stays_open: false, describe: |_| "allowed".to_owned() }
}

fn range(key: &'static str, range_end: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

fn put(key: &'static str, lease: i64, prev_kv: bool) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), lease, prev_kv, ..Default::default() }
}

fn delete(key: &'static str, range_end: &'static str, prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv }
}

fn keys() -> Vec<Call> {
    let mut calls = Vec::new();
    for key in ["own/a", "seen", "given", "other", ""] {
        calls.push(call("/etcdserverpb.KV/Range", &format!("{key:?}"), &range(key, "")));
        calls.push(call("/etcdserverpb.KV/Put", &format!("{key:?}"), &put(key, 0, false)));
        calls.push(call("/etcdserverpb.KV/Put", &format!("{key:?} with prev_kv"), &put(key, 0, true)));
    }
    for (key, end) in [("own/", "own0"), ("own/", "own1"), ("a", "\0"), ("\0", "\0"), ("own0", "own/")] {
        let description = format!("{key:?} to {end:?}");
        calls.push(call("/etcdserverpb.KV/Range", &description, &range(key, end)));
        let serializable = pb::RangeRequest { serializable: true, ..range(key, end) };
        calls.push(call("/etcdserverpb.KV/Range", &format!("{description} serializable"), &serializable));
        let create = pb::WatchCreateRequest { key: key.into(), range_end: end.into(), ..Default::default() };
        let message = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        calls.push(Call {
            stays_open: true,
            describe: describe_watch,
            ..call("/etcdserverpb.Watch/Watch", &description, &message)
        });
    }
    for (key, end, prev_kv) in [
        ("own/none", "", false),
        ("given", "", false),
        ("given", "", true),
        ("none", "none0", false),
        ("own/x", "own1", false),
    ] {
        let description = format!("{key:?} to {end:?}, with prev_kv: {prev_kv}");
        calls.push(call("/etcdserverpb.KV/DeleteRange", &description, &delete(key, end, prev_kv)));
    }
    for lease in [OWN_LEASE, OTHERS_LEASE, UNKNOWN_ID] {
        let description = format!("with lease {lease}");
        calls.push(call("/etcdserverpb.KV/Put", &description, &put("own/leased", lease, false)));
    }
    calls.push(call(
        "/etcdserverpb.KV/Compact",
        "",
        &pb::CompactionRequest { revision: 1 << 40, physical: false },
    ));
    calls
}

fn describe_watch(response: Bytes) -> String {
    let response = pb::WatchResponse::decode(response).expect("the watch response is valid");
    format!("created {}, canceled {}: {}", response.created, response.canceled, response.cancel_reason)
}

fn transactions() -> Vec<Call> {
    let op = |operation| pb::RequestOp { request: Some(operation) };
    let compare = |key: &'static str| pb::Compare { key: key.into(), ..Default::default() };
    let own = || vec![op(Operation::RequestPut(put("own/a", 0, false)))];
    let others = || vec![op(Operation::RequestPut(put("other", 0, false)))];
    let inner = pb::TxnRequest { success: others(), ..Default::default() };
    let all = [
        ("with nothing", pb::TxnRequest::default()),
        ("of own keys", pb::TxnRequest { compare: vec![compare("own/a")], success: own(), failure: own() }),
        (
            "that compares others",
            pb::TxnRequest { compare: vec![compare("other")], success: own(), ..Default::default() },
        ),
        ("that may write others", pb::TxnRequest { success: own(), failure: others(), ..Default::default() }),
        (
            "that reads others",
            pb::TxnRequest {
                success: vec![op(Operation::RequestRange(range("other", "")))],
                ..Default::default()
            },
        ),
        (
            "that deletes others",
            pb::TxnRequest {
                success: vec![op(Operation::RequestDeleteRange(delete("other", "", false)))],
                ..Default::default()
            },
        ),
        (
            "in another",
            pb::TxnRequest { success: vec![op(Operation::RequestTxn(inner))], ..Default::default() },
        ),
    ];
    all.iter().map(|(description, txn)| call("/etcdserverpb.KV/Txn", description, txn)).collect()
}

fn leases() -> Vec<Call> {
    let mut calls = vec![
        call("/etcdserverpb.Lease/LeaseGrant", "", &pb::LeaseGrantRequest { id: 0, ttl: 600 }),
        call("/etcdserverpb.Lease/LeaseLeases", "", &pb::LeaseLeasesRequest {}),
    ];
    for id in [OWN_LEASE, OTHERS_LEASE, UNKNOWN_ID] {
        let description = format!("of {id}");
        for keys in [false, true] {
            let request = pb::LeaseTimeToLiveRequest { id, keys };
            calls.push(call(
                "/etcdserverpb.Lease/LeaseTimeToLive",
                &format!("{description}, keys: {keys}"),
                &request,
            ));
        }
        calls.push(call(
            "/etcdserverpb.Lease/LeaseKeepAlive",
            &description,
            &pb::LeaseKeepAliveRequest { id },
        ));
    }
    for id in [OTHERS_LEASE, UNKNOWN_ID] {
        calls.push(call(
            "/etcdserverpb.Lease/LeaseRevoke",
            &format!("of {id}"),
            &pb::LeaseRevokeRequest { id },
        ));
    }
    calls
}

fn members(peer_url: &str) -> Vec<Call> {
    let (id, urls) = (UNKNOWN_ID as u64, vec![peer_url.to_owned()]);
    let alarm = |action: pb::alarm_request::AlarmAction| pb::AlarmRequest {
        action: action.into(),
        ..Default::default()
    };
    vec![
        call("/etcdserverpb.Cluster/MemberList", "", &pb::MemberListRequest { linearizable: true }),
        call(
            "/etcdserverpb.Cluster/MemberAdd",
            "",
            &pb::MemberAddRequest { peer_ur_ls: urls.clone(), is_learner: false },
        ),
        // etcd can drop a membership change that directly follows another, and then never responds. The alarm calls go
        // through the raft log, so each of them waits until raft has registered the previous change as applied.
        call("/etcdserverpb.Maintenance/Alarm", "list", &alarm(pb::alarm_request::AlarmAction::Get)),
        call("/etcdserverpb.Cluster/MemberRemove", "", &pb::MemberRemoveRequest { id }),
        call("/etcdserverpb.Maintenance/Alarm", "off", &alarm(pb::alarm_request::AlarmAction::Deactivate)),
        call("/etcdserverpb.Cluster/MemberUpdate", "", &pb::MemberUpdateRequest { id, peer_ur_ls: urls }),
        call("/etcdserverpb.Cluster/MemberPromote", "", &pb::MemberPromoteRequest { id }),
        call("/etcdserverpb.Maintenance/Status", "", &pb::StatusRequest {}),
        call("/etcdserverpb.Maintenance/Defragment", "", &pb::DefragmentRequest {}),
        call("/etcdserverpb.Maintenance/Hash", "", &pb::HashRequest {}),
        call("/etcdserverpb.Maintenance/HashKV", "", &pb::HashKvRequest { revision: 0 }),
        call("/etcdserverpb.Maintenance/MoveLeader", "", &pb::MoveLeaderRequest { target_id: id }),
        call(
            "/etcdserverpb.Maintenance/Downgrade",
            "",
            &pb::DowngradeRequest { action: 0, version: "3.1".to_owned() },
        ),
        call("/etcdserverpb.Maintenance/Snapshot", "", &pb::SnapshotRequest {}),
        call("/grpc.health.v1.Health/Check", "", &HealthCheckRequest::default()),
        call("/grpc.health.v1.Health/Watch", "", &HealthCheckRequest::default()),
        call("/grpc.health.v1.Health/List", "", &()),
    ]
}

fn users() -> Vec<Call> {
    let none = || "none".to_owned();
    let mut calls = vec![
        call("/etcdserverpb.Auth/AuthStatus", "", &pb::AuthStatusRequest {}),
        call("/etcdserverpb.Auth/AuthEnable", "", &pb::AuthEnableRequest {}),
        call(
            "/etcdserverpb.Auth/Authenticate",
            "",
            &pb::AuthenticateRequest { name: "part".to_owned(), password: none() },
        ),
        call(
            "/etcdserverpb.Auth/UserAdd",
            "that exists",
            &pb::AuthUserAddRequest { name: "part".to_owned(), password: none(), ..Default::default() },
        ),
        call("/etcdserverpb.Auth/UserList", "", &pb::AuthUserListRequest {}),
        call("/etcdserverpb.Auth/UserDelete", "", &pb::AuthUserDeleteRequest { name: none() }),
        call(
            "/etcdserverpb.Auth/UserChangePassword",
            "",
            &pb::AuthUserChangePasswordRequest { name: none(), password: none(), ..Default::default() },
        ),
        call(
            "/etcdserverpb.Auth/UserGrantRole",
            "",
            &pb::AuthUserGrantRoleRequest { user: none(), role: "part".to_owned() },
        ),
        call(
            "/etcdserverpb.Auth/UserRevokeRole",
            "",
            &pb::AuthUserRevokeRoleRequest { name: none(), role: "part".to_owned() },
        ),
        call(
            "/etcdserverpb.Auth/RoleAdd",
            "that exists",
            &pb::AuthRoleAddRequest { name: "part".to_owned() },
        ),
        call("/etcdserverpb.Auth/RoleList", "", &pb::AuthRoleListRequest {}),
        call("/etcdserverpb.Auth/RoleDelete", "", &pb::AuthRoleDeleteRequest { role: none() }),
        call(
            "/etcdserverpb.Auth/RoleGrantPermission",
            "without one",
            &pb::AuthRoleGrantPermissionRequest { name: none(), perm: None },
        ),
        call(
            "/etcdserverpb.Auth/RoleRevokePermission",
            "",
            &pb::AuthRoleRevokePermissionRequest { role: none(), ..Default::default() },
        ),
    ];
    for name in ["part", "all", "root", "none"] {
        calls.push(call(
            "/etcdserverpb.Auth/UserGet",
            name,
            &pb::AuthUserGetRequest { name: name.to_owned() },
        ));
        calls.push(call(
            "/etcdserverpb.Auth/RoleGet",
            name,
            &pb::AuthRoleGetRequest { role: name.to_owned() },
        ));
    }
    calls
}

/// `unique` separates the locks of each caller, because they are never released.
fn locks(unique: &str) -> Vec<Call> {
    let own = Bytes::from(format!("own/{unique}"));
    let others = Bytes::from(format!("other/{unique}"));
    let observe = |name: &'static str| {
        call("/v3electionpb.Election/Observe", name, &election::LeaderRequest { name: name.into() })
    };
    // These elections have keys, as if there were a leader.
    let mut calls = vec![observe("own"), observe("away")];
    for (owner, name) in [("own", own), ("another's", others)] {
        let leader = election::LeaderKey { name: name.clone(), key: name.clone(), rev: 1, lease: OWN_LEASE };
        calls.extend([
            call("/v3lockpb.Lock/Lock", owner, &lock::LockRequest { name: name.clone(), lease: OWN_LEASE }),
            call("/v3lockpb.Lock/Unlock", owner, &lock::UnlockRequest { key: name.clone() }),
            call("/v3electionpb.Election/Leader", owner, &election::LeaderRequest { name: name.clone() }),
            call(
                "/v3electionpb.Election/Proclaim",
                owner,
                &election::ProclaimRequest { leader: Some(leader.clone()), value: Bytes::new() },
            ),
            call("/v3electionpb.Election/Resign", owner, &election::ResignRequest { leader: Some(leader) }),
        ]);
        let name = [&name, b"/e".as_slice()].concat().into();
        let campaign = election::CampaignRequest { name, lease: OWN_LEASE, value: Bytes::new() };
        calls.push(call("/v3electionpb.Election/Campaign", owner, &campaign));
    }
    calls
}

pub fn ranges() -> impl Iterator<Item = Call> {
    keys().into_iter().filter(|call| call.path == "/etcdserverpb.KV/Range")
}

pub fn all(unique: &str, peer_url: &str) -> Vec<Call> {
    [keys(), transactions(), leases(), members(peer_url), users(), locks(unique)]
        .into_iter()
        .flatten()
        .collect()
}

/// Returns the AuthDisable call. `all` omits it, because its success turns off all permission checks.
pub fn disable() -> Call {
    call("/etcdserverpb.Auth/AuthDisable", "", &pb::AuthDisableRequest {})
}

/// Whether a difference is intended: etcd 3.7 allows more than 3.5, and Decklog's errors are more precise.
pub fn is_intended(description: &str, expected: &str, found: &str) -> bool {
    // Every user may read the status of a member. Everyone may ask whether authentication is on.
    let is_open = found == "allowed" && description.contains("Status");
    // etcd 3.5 returns these errors as `Unknown`. They have a specific code in etcd 3.7, or in the service that locks
    // and elections use.
    let text = expected.strip_prefix("Unknown: ").map(|text| text.trim_start_matches("auth: "));
    let has_code = text.is_some_and(|text| found.ends_with(&text.replace("user not", "user name not")));
    // Decklog returns an error to users who may not observe an election.
    let has_error = description.contains("Observe") && expected == "the stream ended" && found != "allowed";
    is_open || has_code || has_error
}
