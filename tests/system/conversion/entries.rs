//! Tests conversions of etcd log entries that Decklog's own rules would treat differently, and the warnings that an
//! export must print.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;

use super::cluster::{common_contents, start, three_members};
use super::{Etcd, as_decklog, convert, copy_of, names_in, run, tool, use_database_of, use_jwt};
use crate::support::http_client;
use crate::support::server::{Launch, Server};

const ROOT: &str = "user add root:root, user grant-role root root, auth enable";

fn ctl_all(etcd: &Etcd, launch: &Launch, commands: &str) {
    commands.split(", ").for_each(|words| drop(etcd.ctl(launch, words)));
}

async fn as_user<T>(server: &Server, user: &str, message: T) -> tonic::Request<T> {
    let login = pb::AuthenticateRequest { name: user.into(), password: user.into() };
    let login =
        AuthClient::new(server.channel.clone()).authenticate(login).await.expect("the password is right");
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", login.get_ref().token.parse().expect("a token is ASCII"));
    request
}

/// Wraps a put in `depth` nested transactions.
fn nested_put(put: pb::PutRequest, depth: usize) -> pb::TxnRequest {
    let txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }],
        ..Default::default()
    };
    (1..depth).fold(txn(Operation::RequestPut(put)), |inner, _| txn(Operation::RequestTxn(inner)))
}

#[tokio::test]
async fn ambiguous_entry_needs_the_patch_version() {
    let Some(mut etcd) = Etcd::or_skip("ambiguous_entry_needs_the_patch_version") else { return };
    let server = Server::launch(etcd.launch(&[])).await;
    let writer =
        "user add ann:ann, role add own, user grant-role ann own, role grant-permission own write written";
    ctl_all(&etcd, &server.launch, &format!("{writer}, {ROOT}"));
    let earlier = server.stop().await;
    let server = Server::launch(copy_of(&earlier)).await;
    let txn = nested_put(pb::PutRequest { key: "written".into(), prev_kv: true, ..Default::default() }, 1);
    let is_acknowledged =
        KvClient::new(server.channel.clone()).txn(as_user(&server, "ann", txn).await).await.is_ok();
    let launch = server.kill();
    use_database_of(&earlier, &launch);

    let refused = run(&mut tool("import", &launch)).stderr_text();
    assert!(refused.contains("cannot apply log entry ") && refused.contains("--etcd-version"), "{refused}");
    let refused = run(&mut tool("import --etcd-version=3.4.1", &launch)).stderr_text();
    assert!(refused.contains("correct --etcd-version"), "{refused}");
    let version = etcd.version();
    etcd.login = vec!["--user=root:root"];
    for (version, has_key) in [(version.clone(), is_acknowledged), (format!("{}0", &version[..4]), true)] {
        let launch = copy_of(&launch);
        convert(&format!("import --etcd-version={version}"), &launch);
        // This pins the file names in `member/etcd-versions`. `--etcd-version` also replaces them in a converted
        // directory.
        let names = || names_in(&launch.data_dir().join("member/etcd-versions"));
        assert_eq!(names(), [version.as_str()]);
        convert("import --etcd-version=3.7.1", &launch);
        assert_eq!(names(), ["3.7.1"]);
        let contents = etcd.contents_after_start(&as_decklog(&launch, &[])).await;
        assert_eq!(contents.contains(&"written".to_owned()), has_key, "{version}");
    }
}

#[tokio::test]
async fn empty_range_of_a_user_is_left_to_etcd() {
    let Some(etcd) = Etcd::or_skip("empty_range_of_a_user_is_left_to_etcd") else { return };
    let server = Server::launch(etcd.launch(&[])).await;
    let writer =
        "user add ann:ann, role add own, user grant-role ann own, role grant-permission own write a z";
    ctl_all(&etcd, &server.launch, &format!("{writer}, {ROOT}"));
    let earlier = server.stop().await;
    let server = Server::launch(copy_of(&earlier)).await;
    let mut txn = nested_put(pb::PutRequest { key: "k".into(), ..Default::default() }, 1);
    let empty = pb::DeleteRangeRequest { key: "c".into(), range_end: "b".into(), prev_kv: false };
    txn.success.push(pb::RequestOp { request: Some(Operation::RequestDeleteRange(empty)) });
    KvClient::new(server.channel.clone())
        .txn(as_user(&server, "ann", txn).await)
        .await
        .expect("etcd allows it");
    let launch = server.kill();
    use_database_of(&earlier, &launch);
    let refused = run(&mut tool("import", &launch)).stderr_text();
    assert!(refused.contains("may access an empty range; let etcd apply the entry"), "{refused}");
    let server = Server::launch(launch.clone()).await;
    etcd.ctl(&launch, "--user=root:root get k");
    server.stop().await;
    convert("import", &launch);
}

/// Early patch versions of etcd do not check nested transactions, and later ones reject an anonymous client.
#[tokio::test]
async fn empty_range_of_an_anonymous_client_is_imported() {
    let Some(mut etcd) = Etcd::or_skip("empty_range_of_an_anonymous_client_is_imported") else { return };
    let server = Server::launch(etcd.launch(&[])).await;
    ctl_all(&etcd, &server.launch, ROOT);
    let earlier = server.stop().await;
    let server = Server::launch(copy_of(&earlier)).await;
    let mut inner = nested_put(pb::PutRequest { key: "written".into(), ..Default::default() }, 1);
    let empty = pb::DeleteRangeRequest { key: "c".into(), range_end: "b".into(), prev_kv: false };
    inner.success.push(pb::RequestOp { request: Some(Operation::RequestDeleteRange(empty)) });
    let success = vec![pb::RequestOp { request: Some(Operation::RequestTxn(inner)) }];
    let txn = pb::TxnRequest { success, ..Default::default() };
    let is_acknowledged = KvClient::new(server.channel.clone()).txn(txn).await.is_ok();
    etcd.login = vec!["--user=root:root"];
    etcd.ctl(&server.launch, "put later 1");
    let launch = server.kill();
    use_database_of(&earlier, &launch);

    convert(&format!("import --etcd-version={}", etcd.version()), &launch);
    let contents = etcd.contents_after_start(&as_decklog(&launch, &[])).await;
    assert_eq!(contents.contains(&"written".to_owned()), is_acknowledged);
}

#[tokio::test]
async fn lagging_member_gets_a_revocation_with_old_token() {
    let Some(mut etcd) = Etcd::or_skip("lagging_member_gets_a_revocation_with_old_token") else { return };
    let mut members = three_members(&etcd, &[]);
    members.iter_mut().for_each(use_jwt);
    let [first, second, lagging] = start(members.clone()).await;
    let mut leases = LeaseClient::new(first.channel.clone());
    leases.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 6000 }).await.expect("the lease is granted");
    ctl_all(&etcd, &members[0], &format!("put leased 1 --lease=7, {ROOT}"));
    etcd.login = vec!["--user=root:root"];
    let revocation = as_user(&first, "root", pb::LeaseRevokeRequest { id: 7 }).await;
    etcd.ctl(&members[0], "user add ann:ann");
    lagging.stop().await;
    wait_until_readable(&etcd, &members[0]).await;
    leases.lease_revoke(revocation).await.expect("etcd does not check the token's revision");
    let expected = etcd.contents(&members[1]);
    first.stop().await;
    second.stop().await;

    let _servers = start(members.each_ref().map(|member| as_decklog(member, &["--take-over"]))).await;
    common_contents(&etcd, &members);
    assert_eq!(etcd.contents(&members[1]), expected);
}

async fn wait_until_readable(etcd: &Etcd, launch: &Launch) {
    crate::support::until::until("a leader is elected", async || {
        etcd.try_ctl(launch, "get k").code == Some(0)
    })
    .await;
}

#[tokio::test]
async fn non_utf8_names_survive_import_and_export() {
    let Some(etcd) = Etcd::or_skip("non_utf8_names_survive_import_and_export") else { return };
    let ctl = |launch: &Launch, words: &[u8]| {
        let words = words.split(|byte| *byte == b' ').map(OsStr::from_bytes);
        let output =
            Command::new(&etcd.etcdctl).args(["--endpoints", &launch.client_url()]).args(words).output();
        let output = output.expect("etcdctl starts");
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    // One user gets into etcd's database, and one only into its WAL.
    let server = Server::launch(etcd.launch(&[])).await;
    for words in [&b"role add caf\xe9"[..], b"user add ren\xe9:a", b"user grant-role ren\xe9 caf\xe9"] {
        ctl(&server.launch, words);
    }
    let earlier = server.stop().await;
    let server = Server::launch(copy_of(&earlier)).await;
    for words in [&b"role add caf\xe8"[..], b"user add zo\xe9:a", b"user grant-role zo\xe9 caf\xe8"] {
        ctl(&server.launch, words);
    }
    let queries = [&b"role list"[..], b"user list", b"user get ren\xe9", b"user get zo\xe9"];
    let expected = queries.map(|words| ctl(&server.launch, words));
    let launch = server.kill();
    use_database_of(&earlier, &launch);
    convert("import", &launch);
    convert("export", &launch);
    let _server = Server::launch(launch.clone()).await;
    assert_eq!(queries.map(|words| ctl(&launch, words)), expected);
}

#[tokio::test]
async fn export_leaves_an_unreadable_entry_to_etcd() {
    let Some(etcd) = Etcd::or_skip("export_leaves_an_unreadable_entry_to_etcd") else { return };
    let members = three_members(&etcd, &["--max-txn-ops=1000"]);
    let [first, second, _third] = start(members.clone()).await;
    etcd.ctl(&members[0], "put before 1");
    let decklog =
        Server::launch(as_decklog(&first.stop().await, &["--take-over", "--mix-with-untested-etcd"])).await;
    wait_until_readable(&etcd, &members[0]).await;
    let txn = nested_put(pb::PutRequest { key: "deep".into(), ..Default::default() }, 300);
    // Ignore the result, because the response is nested too deeply for this client to decode.
    drop(KvClient::new(second.channel.clone()).txn(txn).await);
    let (status, launch) = decklog.ended().await;
    assert!(!status.success() && launch.log().contains("decklog export"), "{}", launch.log());
    convert("export", &launch);
    let _first = Server::launch(members[0].clone()).await;
    assert!(common_contents(&etcd, &members).contains(&"deep".to_owned()));
}

#[tokio::test]
async fn short_lease_gets_the_time_that_etcd_granted() {
    let Some(etcd) = Etcd::or_skip("short_lease_gets_the_time_that_etcd_granted") else { return };
    let mut launch = Server::launch(etcd.launch(&[])).await.stop().await;
    let earlier = copy_of(&launch);
    launch.more_flags.push("--election-timeout=2000".to_owned());
    let server = Server::launch(launch).await;
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 1 };
    let granted =
        LeaseClient::new(server.channel.clone()).lease_grant(grant).await.expect("the lease is granted");
    let launch = server.kill();
    use_database_of(&earlier, &launch);
    assert_eq!(granted.get_ref().ttl, 3);
    // As in etcd, `--election-timeout` determines the minimum TTL. With this value, the lease cannot expire during the
    // test.
    let server = Server::launch(as_decklog(&launch, &["--take-over", "--election-timeout=40000"])).await;
    let text = etcd.ctl(&server.launch, "lease timetolive 7");
    assert!(text.contains("granted with TTL(60s)"), "{text}");
}

/// Changes the ID of a lease in etcd's database file, so that the attached key refers to a lease that does not exist.
#[tokio::test]
async fn missing_lease_stays_missing_for_etcds_entries() {
    let Some(etcd) = Etcd::or_skip("missing_lease_stays_missing_for_etcds_entries") else { return };
    let server = Server::launch(etcd.launch(&[])).await;
    let grant = pb::LeaseGrantRequest { id: 0x77, ttl: 0x3fff };
    LeaseClient::new(server.channel.clone()).lease_grant(grant).await.expect("the lease is granted");
    etcd.ctl(&server.launch, "put leased 1 --lease=77");
    let earlier = server.stop().await;
    let path = earlier.data_dir().join("member/snap/db");
    let mut bytes = std::fs::read(&path).expect("the database exists");
    while let Some(offset) = bytes.windows(5).position(|row| row == b"\x08\x77\x10\xff\x7f") {
        bytes[offset + 1] = 0x78;
    }
    std::fs::write(&path, bytes).expect("the database can be changed");

    let refuse_all = |launch: &Launch| {
        for words in ["put other 1 --lease=77", "lease revoke 77"] {
            assert!(etcd.try_ctl(launch, words).stderr_text().contains("lease not found"), "{words}");
        }
    };
    let server = Server::launch(copy_of(&earlier)).await;
    refuse_all(&server.launch);
    let expected = etcd.contents(&server.launch);
    let launch = server.kill();
    use_database_of(&earlier, &launch);
    assert!(convert("import", &launch).contains("the missing lease 0000000000000077"));
    let server = Server::launch(as_decklog(&launch, &[])).await;
    let words = ["move", "back", "--to", &etcd.version()[..3], "--endpoints", &launch.client_url()];
    assert_eq!(run(Command::new(&server.launch.program).args(words)).code, Some(0));
    refuse_all(&launch);
    server.stop().await;
    convert("export", &launch);
    assert_eq!(etcd.contents_after_start(&launch).await, expected);
}

#[tokio::test]
async fn export_reports_the_quota_and_v2_data() {
    const VALUES: u64 = 300;
    const BYTES: u64 = 2100;
    let Some(etcd) = Etcd::or_skip("export_reports_the_quota_and_v2_data") else { return };
    let launch = etcd.launch(&[]);
    let server = Server::launch(as_decklog(&launch, &["--enable-v2"])).await;
    assert_eq!(http_client::send(launch.client_port, "PUT", "/v2/keys/old?value=1").status, 201);
    let put = pb::PutRequest { key: "k".into(), value: vec![7; BYTES as usize].into(), ..Default::default() };
    let puts = (0..VALUES).map(async |_| KvClient::new(server.channel.clone()).put(put.clone()).await);
    futures_util::future::try_join_all(puts).await.expect("the puts succeed");
    server.stop().await;
    let texts = ["export --dry-run", "export"].map(|words| convert(words, &launch));
    let size = launch.data_dir().join("member/snap/db").metadata().expect("the database exists").len();
    assert!(size < VALUES * BYTES * 5 / 4, "{size}");
    for text in texts {
        assert!(
            text.contains(&format!("is {size} bytes")) && text.contains("--quota-backend-bytes"),
            "{text}"
        );
        assert!(text.contains("keys under /v2/"), "{text}");
    }
    // Check that etcd can modify the tightly packed pages of the exported database.
    let server = Server::launch(launch.clone()).await;
    ctl_all(&etcd, &launch, "put k 1, compact --physical 150, put k 2, defrag");
    assert_eq!(etcd.ctl(&server.launch, "get k --rev=200 --print-value-only").len() as u64, BYTES + 1);
}
