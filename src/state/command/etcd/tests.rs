//! Tests that commands round-trip through etcd's format, and that entries written by etcd are translated or rejected.

use super::*;
use crate::state::command::{self, AuthChange, Command, Kind, MemberChange};
use crate::wire::etcd_raft::{InternalRaftRequest, LoggedRequest, LoggedV2Request, RequestHeader};
use crate::wire::etcdserverpb as pb;
use crate::wire::log::auth_change::Kind as Auth;
use crate::wire::log::member_change::Kind as Change;
use crate::wire::log::{Login, Requester};

fn decoded(data: Vec<u8>) -> Result<Vec<Command>, String> {
    let batch = command::decode(1, &wrap(EtcdEntryKind::Normal, data.into()));
    batch.map(|batch| batch.commands).map_err(|error| error.to_string())
}

fn nested_put(depth: usize) -> TxnRequest {
    let txn = |request| TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }],
        ..Default::default()
    };
    let put = Request::RequestPut(pb::PutRequest { key: "k".into(), ..Default::default() });
    (0..depth).fold(txn(put), |inner, _| txn(Request::RequestTxn(inner)))
}

#[test]
fn request_id_identifies_the_proposer_of_unmarked_entries() {
    let unmarked = |id| {
        let header = Some(RequestHeader { id, ..Default::default() });
        wrap(
            EtcdEntryKind::Normal,
            InternalRaftRequest { header, ..Default::default() }.encode_to_vec().into(),
        )
    };
    // A request ID from an etcd member that started in December 2026.
    let id = 0xabcd << 48 | (1_798_000_000_000 % (1 << 40)) << 8;
    let marked = encode_entry(Kind::Txn(nested_put(0)).into(), id).expect("etcd has this command");
    assert_eq!(proposer(&unmarked(id)), Some(Proposer::Etcd));
    assert_eq!(
        [proposer(&unmarked(0xabcd << 48 | u64::MAX >> 17)), proposer(&marked)],
        [Some(Proposer::Decklog); 2]
    );
}

/// A transaction with a nested put is wrapped in an outer transaction. This test also pins the encoding of Decklog's
/// two extra header fields, which mark the proposer and the added outer transaction.
#[test]
fn a_nested_put_gets_an_outer_transaction() {
    let txn =
        b"\x32\x16\x12\x0d\x22\x0b\x12\x09\x22\x07\x12\x05\x12\x03\x0a\x01\x6b\x1a\x05\x12\x03\x0a\x01\x6b";
    let header = b"\xa2\x06\x0a\x08\x01\x80\xe2\x09\x01\x88\xe2\x09\x01";
    let entry = encode_entry(Kind::Txn(nested_put(1)).into(), 1).expect("etcd has this command");
    assert_eq!(unwrap(&entry).expect("it has etcd's form").1, [&txn[..], &header[..]].concat());
}

#[test]
fn commands_round_trip_through_etcd_format() {
    let auth = |kind| Kind::Auth(AuthChange { kind: Some(kind) });
    let change = |kind| {
        Kind::MemberChange(MemberChange { kind: Some(kind), max_learners: Some(1), rejoins: false }).into()
    };
    let member =
        |is_learner| Member { id: u64::MAX, peer_ur_ls: vec!["u".into()], is_learner, ..Member::default() };
    let requester = Some(Box::new(Requester { user: "ann".into(), auth_revision: 7 }));
    let user =
        pb::AuthUserAddRequest { name: "ann".into(), hashed_password: "$2a$".into(), ..Default::default() };
    let commands = [
        Command { requester, ..Kind::Put(pb::PutRequest { key: "k".into(), ..Default::default() }).into() },
        auth(Auth::UserAdd(user)).into(),
        auth(Auth::RoleAdd(pb::AuthRoleAddRequest { name: "caf\u{10fee9}".into() })).into(),
        Kind::Txn(nested_put(1)).into(),
        Kind::Txn(nested_put(200)).into(),
        auth(Auth::Login(Login { token: "t".into(), user: "ann".into() })).into(),
        change(Change::Add(member(true))),
        change(Change::Add(member(false))),
        change(Change::Update(member(false))),
        change(Change::Promote(3)),
        change(Change::Remove(3)),
    ];
    for command in commands {
        let entry = encode_entry(command.clone(), 99).expect("etcd has this command");
        assert_eq!(request_id(&entry), Some(99));
        assert_eq!(command::decode(1, &entry).expect("the entry is valid").commands, [command]);
    }
}

#[test]
fn v2_requests_are_translated_or_ignored() {
    let put = |path: &str, value: &str| {
        let (path, value) = (path.to_owned().into(), value.to_owned().into());
        decoded(LoggedV2Request { method: "PUT".into(), path, value, ..Default::default() }.encode_to_vec())
    };
    let commands = put("/0/members/1f/attributes", r#"{"name":"a","clientURLs":["u"]}"#).expect("valid");
    assert!(matches!(&commands[0].kind, Some(Kind::MemberAttributes(set)) if set.member_id == 0x1f));
    assert_eq!(put("/1/leader", "a"), Ok(Vec::new()));
}

#[test]
fn an_unknown_request_is_refused() {
    // Field 12, which is not a known request, containing an empty message.
    assert!(decoded(vec![12 << 3 | 2, 0]).is_err_and(|error| error.contains("does not support")));
}

#[test]
fn a_plain_password_gets_the_same_hash_everywhere() {
    let user = pb::AuthUserAddRequest { name: "ann".into(), password: "secret".into(), ..Default::default() };
    let entry = InternalRaftRequest { request: Some(LoggedRequest::UserAdd(user)), ..Default::default() };
    let commands = decoded(entry.encode_to_vec()).expect("valid");
    assert_eq!(decoded(entry.encode_to_vec()).as_ref(), Ok(&commands));
    let Some(Kind::Auth(AuthChange { kind: Some(Auth::UserAdd(added)) })) = &commands[0].kind else {
        panic!("another command: {commands:?}")
    };
    assert!(added.password.is_empty() && bcrypt::verify("secret", &added.hashed_password).expect("a hash"));
}
