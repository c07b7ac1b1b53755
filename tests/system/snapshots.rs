//! Tests that etcd and Decklog can restore each other's snapshots, and then serve the same data.

mod etcdutl;
mod hosts;
mod pipes;
mod restoring;
mod tls;

use std::path::Path;
use std::process::Command;

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use decklog::internal::wire::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};
use decklog::internal::wire::{EncodedKeyValue, KeyValue};
use tonic::Code;
use tonic::transport::Channel;

use crate::support::captured::CapturedProcess;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::LIMIT;

const KEYS: u32 = 2000;
const LEASE: i64 = 4711;

/// Puts some keys in one transaction.
async fn put(kv: &mut KvClient<Channel>, numbers: impl Iterator<Item = u32>, round: u8) {
    let put = |number: u32| {
        // Some values fill many pages of etcd's file.
        let bytes = if number.is_multiple_of(100) { 50_000 } else { number as usize % 300 };
        let lease = if number % 50 == 1 { LEASE } else { 0 };
        let key = format!("key/{number}").into();
        let put = PutRequest { key, value: vec![round; bytes].into(), lease, ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let request = TxnRequest { success: numbers.map(put).collect(), ..TxnRequest::default() };
    kv.txn(request).await.expect("written");
}

/// Writes keys, deletes some, and compacts the first revisions. The later ones keep their history.
async fn fill(server: &Server) {
    let mut kv = KvClient::new(server.channel.clone());
    let lease = LeaseGrantRequest { ttl: 3600, id: LEASE };
    LeaseClient::new(server.channel.clone()).lease_grant(lease).await.expect("granted");
    for first in (0..KEYS).step_by(100) {
        put(&mut kv, first..first + 100, 1).await;
    }
    let mut revision = 0;
    for number in (0..20).map(|number| number * 7) {
        let key = format!("key/{number}").into();
        let deleted = kv.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await;
        revision = deleted.expect("deleted").into_inner().header.expect("a header").revision;
    }
    kv.compact(CompactionRequest { revision: revision - 5, physical: true }).await.expect("compacted");
    for first in 0..20 {
        put(&mut kv, (first..KEYS).step_by(100), 2).await;
    }
}

#[derive(Debug, PartialEq)]
struct State {
    revision: i64,
    compacted: i64,
    hash: u32,
    pairs: usize,
    leases: Vec<i64>,
}

async fn read_state(server: &Server) -> (State, Vec<EncodedKeyValue>) {
    let mut kv = KvClient::new(server.channel.clone()).max_decoding_message_size(usize::MAX);
    let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..RangeRequest::default() };
    let response = kv.range(all).await.expect("the server answers").into_inner();
    let revision = response.header.expect("a header").revision;
    let mut maintenance = MaintenanceClient::new(server.channel.clone());
    let hash = maintenance.hash_kv(HashKvRequest { revision }).await.expect("a hash").into_inner();
    let leases = LeaseClient::new(server.channel.clone()).lease_leases(LeaseLeasesRequest {}).await;
    let leases = leases.expect("answered").into_inner().leases.iter().map(|lease| lease.id).collect();
    let (compacted, hash, pairs) = (hash.compact_revision, hash.hash, response.kvs.len());
    (State { revision, compacted, hash, pairs, leases }, response.kvs)
}

fn run(binary: &Path, args: &[&str]) -> String {
    let mut command = Command::new(binary);
    // The user is ignored on servers that have authentication disabled.
    let output = CapturedProcess::run(command.env("ETCDCTL_USER", "root:secret").args(args), "", LIMIT);
    let output = output.expect("the program ends");
    assert_eq!(output.code, Some(0), "{} {args:?}: {output:?}", binary.display());
    output.stdout_text()
}

/// The server binary and snapshot tools of either etcd or Decklog.
struct Binaries<'a> {
    server: &'a Path,
    save_tool: &'a Path,
    restore_tool: &'a Path,
}

/// Saves a snapshot of `server` with the tools in `from`. Then restores it, and starts a server on it, with the
/// binaries in `to`.
async fn save_and_restore(server: &Server, from: &Binaries<'_>, to: &Binaries<'_>) -> Server {
    let launch = Launch::new(to.server, &[]);
    let file = launch.folder.path().join("saved");
    let file = file.to_str().expect("a plain name");
    run(from.save_tool, &["snapshot", "save", file, "--endpoints", &server.launch.client_url()]);
    // The number of keys is not compared, because the tools of etcd 3.5 count every entry.
    let status = |tool| {
        let status = run(tool, &["snapshot", "status", file, "--write-out", "json"]);
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        (status["hash"].clone(), status["revision"].clone(), status["totalSize"].clone())
    };
    assert_eq!(status(from.restore_tool), status(to.restore_tool));

    let peer_url = format!("http://127.0.0.1:{}", launch.peer_port);
    let (cluster, data) = (format!("one={peer_url}"), launch.data_dir());
    let data = data.to_str().expect("a plain name");
    let cluster_flags = ["--initial-cluster", &cluster, "--initial-advertise-peer-urls", &peer_url];
    let args = ["snapshot", "restore", file, "--name", "one", "--data-dir", data];
    run(to.restore_tool, &[&args[..], &cluster_flags].concat());
    Server::launch(launch).await
}

async fn check_restore(from: &Binaries<'_>, to: &Binaries<'_>) {
    let server = Server::start(from.server, &[]).await;
    fill(&server).await;
    let (before, pairs) = read_state(&server).await;
    let restored = save_and_restore(&server, from, to).await;
    let (after, pairs_after) = read_state(&restored).await;
    assert_eq!(after, before);
    assert!(pairs == pairs_after, "the pairs differ");

    let mut kv = KvClient::new(restored.channel.clone());
    let at = |revision| RangeRequest { key: "key/1".into(), revision, ..RangeRequest::default() };
    let old = kv.range(at(before.compacted)).await.expect("the revision is kept").into_inner();
    let old: KeyValue = old.kvs[0].decode().expect("a pair");
    assert_eq!((old.value.as_ref(), old.lease), (&[1][..], LEASE));
    let refused = kv.range(at(before.compacted - 1)).await.expect_err("the revision is compacted");
    assert_eq!(refused.code(), Code::OutOfRange);
    let put = PutRequest { key: "after".into(), ..PutRequest::default() };
    let header = kv.put(put).await.expect("written").into_inner().header.expect("a header");
    assert_eq!(header.revision, before.revision + 1);
    // The restored data survives a restart.
    let restored = Server::launch(restored.stop().await).await;
    assert_eq!(read_state(&restored).await.0.pairs, before.pairs + 1);
}

#[tokio::test]
async fn snapshots_are_restored_in_both_directions() {
    let test = "snapshots_are_restored_in_both_directions";
    let binaries = ["etcd", "etcdctl", "etcdutl"].map(|name| peer_or_skip(test, name));
    let [Some(etcd), Some(etcdctl), Some(etcdutl)] = binaries else { return };
    let etcd = Binaries { server: &etcd, save_tool: &etcdctl, restore_tool: &etcdutl };
    let binary = decklog_program();
    let decklog = Binaries { server: binary, save_tool: binary, restore_tool: binary };
    check_restore(&decklog, &etcd).await;
    check_restore(&etcd, &decklog).await;
    check_restore(&decklog, &decklog).await;
    // etcdctl can also save snapshots of Decklog.
    check_restore(&Binaries { save_tool: &etcdctl, ..decklog }, &decklog).await;
}

/// The snapshot's key tree has 124 leaves, one more than a branch page can hold. That must not produce a branch with a
/// single child, because bbolt panics on a change below such a branch.
#[tokio::test]
async fn restored_etcd_compacts_trees_of_any_size() {
    let test = "restored_etcd_compacts_trees_of_any_size";
    let binaries = ["etcd", "etcdctl", "etcdutl"].map(|name| peer_or_skip(test, name));
    let [Some(etcd), Some(etcdctl), Some(etcdutl)] = binaries else { return };
    let etcd = Binaries { server: &etcd, save_tool: &etcdctl, restore_tool: &etcdutl };
    let binary = decklog_program();
    let decklog = Binaries { server: binary, save_tool: binary, restore_tool: binary };
    let server = Server::start(binary, &[]).await;
    let mut kv = KvClient::new(server.channel.clone());
    for number in 0..124 {
        // Larger than half a page, so each pair has a leaf of its own.
        let value = vec![0; 3000].into();
        kv.put(PutRequest { key: format!("key/{number}").into(), value, ..PutRequest::default() })
            .await
            .expect("written");
    }
    let restored = save_and_restore(&server, &decklog, &etcd).await;
    let mut kv = KvClient::new(restored.channel.clone());
    let delete = DeleteRangeRequest { key: "key/123".into(), ..DeleteRangeRequest::default() };
    let header = kv.delete_range(delete).await.expect("deleted").into_inner().header.expect("a header");
    let compaction = CompactionRequest { revision: header.revision, physical: true };
    kv.compact(compaction).await.expect("compacted");
    let restarted = Server::launch(restored.stop().await).await;
    assert_eq!(read_state(&restarted).await.0.pairs, 123);
}

/// After a deletion and a compaction, no key-value pair may carry the newest revision. The restored server must not
/// reuse that revision.
#[tokio::test]
async fn snapshot_without_pairs_keeps_its_revision() {
    let test = "snapshot_without_pairs_keeps_its_revision";
    let binaries = ["etcd", "etcdctl", "etcdutl"].map(|name| peer_or_skip(test, name));
    let [Some(etcd), Some(etcdctl), Some(etcdutl)] = binaries else { return };
    let etcd = Binaries { server: &etcd, save_tool: &etcdctl, restore_tool: &etcdutl };
    let binary = decklog_program();
    let decklog = Binaries { server: binary, save_tool: binary, restore_tool: binary };
    for (from, to) in [(&decklog, &etcd), (&etcd, &decklog), (&decklog, &decklog)] {
        let server = Server::start(from.server, &[]).await;
        let empty = save_and_restore(&server, from, to).await;
        assert_eq!(read_state(&empty).await.0, read_state(&server).await.0);
        let mut kv = KvClient::new(server.channel.clone());
        put(&mut kv, 0..1, 1).await;
        let delete = DeleteRangeRequest { key: "key/0".into(), ..DeleteRangeRequest::default() };
        kv.delete_range(delete).await.expect("deleted");
        kv.compact(CompactionRequest { revision: 3, physical: true }).await.expect("compacted");
        let compacted = save_and_restore(&server, from, to).await;
        let (after, before) = (read_state(&compacted).await.0, read_state(&server).await.0);
        assert_eq!((after.revision, after.compacted, after.pairs), (3, 3, 0), "{before:?}");
    }
}

/// A restored server has the same access rules.
#[tokio::test]
async fn users_and_roles_are_restored() {
    let test = "users_and_roles_are_restored";
    let binaries = ["etcd", "etcdctl", "etcdutl"].map(|name| peer_or_skip(test, name));
    let [Some(etcd), Some(etcdctl), Some(etcdutl)] = binaries else { return };
    let binary = decklog_program();
    let decklog = Binaries { server: binary, save_tool: binary, restore_tool: binary };
    let run_etcdctl = |server: &Server, args: &str| {
        let url = server.launch.client_url();
        let args: Vec<_> = args
            .split(' ')
            .chain(["--dial-timeout=60s", "--command-timeout=60s", "--endpoints", &url])
            .collect();
        run(&etcdctl, &args)
    };
    let etcd = Binaries { server: &etcd, save_tool: &etcdctl, restore_tool: &etcdutl };
    for (from, to) in [(&decklog, &etcd), (&etcd, &decklog), (&decklog, &decklog)] {
        let server = Server::start(from.server, &[]).await;
        for args in [
            "user add root:secret",
            "user grant-role root root",
            "role add part",
            "role grant-permission part readwrite a z",
            "user add one --no-password",
            "user grant-role one part",
            "auth enable",
        ] {
            run_etcdctl(&server, args);
        }
        let restored = save_and_restore(&server, from, to).await;
        for args in ["auth status", "user list", "role list", "role get part", "user get one"] {
            assert_eq!(run_etcdctl(&restored, args), run_etcdctl(&server, args));
        }
    }
}

#[tokio::test]
async fn invalid_snapshots_are_refused_with_the_reason() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = |name: &str| dir.path().join(name).to_str().expect("a plain name").to_owned();
    let (file, copy, data) = (path("saved"), path("copy"), path("data"));
    let server = Server::start(decklog_program(), &[]).await;
    run(decklog_program(), &["snapshot", "save", &file, "--endpoints", &server.launch.client_url()]);
    let saved = std::fs::read(&file).expect("the snapshot exists");
    let refused = |args: &[&str]| {
        let output =
            CapturedProcess::run(Command::new(decklog_program()).arg("snapshot").args(args), "", LIMIT);
        let output = output.expect("the program ends");
        assert_eq!(output.stdout_text(), "");
        (output.code.expect("no signal ends it"), output.stderr_text())
    };
    let restore = ["restore", &copy, "--data-dir", &data];
    let damaged = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = saved.clone();
        change(&mut bytes);
        std::fs::write(&copy, bytes).expect("written");
        let (code, text) = refused(&restore);
        assert!(code == 1 && !Path::new(&data).join("member").exists(), "{text}");
        text
    };
    assert!(damaged(&|bytes| bytes[9000] ^= 1).contains("expected sha256 ["));
    let without_digest = saved.len() - 32;
    for (bytes, cause) in [
        (&saved[..without_digest], "snapshot missing hash but --skip-hash-check=false"),
        (&saved[..without_digest + 10], "the file is truncated in its digest"),
        (&[&saved[..], b"\n"].concat(), "it has extra bytes after its digest"),
        (&saved[..9000], "the file is truncated"),
        (b"", "the file is empty"),
        (b"\x1f\x8b\x08", "it is packed with gzip; unpack it first"),
        (b"PK\x03\x04", "it is packed with zip; unpack it first"),
        (b"no snapshot", "it has no valid bbolt header"),
    ] {
        let text = damaged(&|all| *all = bytes.to_vec());
        assert!(text.contains(cause), "{text}");
        if bytes.len() != without_digest {
            assert_eq!(refused(&["status", &copy]), (1, text));
        }
    }
    assert!(refused(&["restore", &path(""), "--data-dir", &data]).1.contains("it is a directory"));
    let (code, text) = refused(&["restore", &copy, "--data-dir", &data, "--skip-hash-check"]);
    assert!(code == 1 && text.contains("it has no valid bbolt header"), "{text}");
    assert!(refused(&["restore", &path("none"), "--data-dir", &data]).1.contains("No such file"));
    assert!(
        refused(&["restore", &file, "--data-dir", dir.path().to_str().expect("plain")])
            .1
            .contains("not empty")
    );
    let (code, text) = refused(&["restore", &file, "--data-dir", &data, "--bump-revision", "5"]);
    assert!(code == 128 && text.contains("--mark-compacted required if --revision-bump > 0"), "{text}");
    assert_eq!(refused(&["status"]).0, 128);
    assert_eq!(
        refused(&["status", &file, "-w", "protobuf"]),
        (4, "Error: protobuf not supported as output format\n".to_owned())
    );
    let (code, text) = refused(&["save", &copy, "--endpoints", "127.0.0.1:1"]);
    assert!(code == 1 && text.contains("cannot be reached"), "{text}");
    // The failed restores left the data directory usable. The bumped revision is newer than any that clients have seen.
    run(
        decklog_program(),
        &["snapshot", "restore", &file, "--data-dir", &data, "--bump-revision", "1000", "--mark-compacted"],
    );
}
