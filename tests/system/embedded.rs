//! Tests embedded members, which run inside the test process.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use decklog::embed::EmbeddedMember;
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use tonic::transport::Channel;

use crate::support::captured::CapturedProcess;
use crate::support::server::{Server, decklog_program};
use crate::support::until::{LIMIT, until};

async fn connect(member: &EmbeddedMember) -> Channel {
    Channel::from_shared(member.endpoint().to_owned()).expect("a URL").connect().await.expect("it serves")
}

/// Puts a key, and returns the new revision.
async fn put(channel: &Channel) -> i64 {
    let request = pb::PutRequest { key: "a".into(), ..Default::default() };
    let response = KvClient::new(channel.clone()).put(request).await.expect("it is written");
    response.into_inner().header.expect("a header").revision
}

fn has_open_files(directory: &Path) -> bool {
    let files = fs::read_dir("/proc/self/fd").expect("Linux lists them").flatten();
    files.filter_map(|file| file.path().read_link().ok()).any(|path| path.starts_with(directory))
}

#[tokio::test]
async fn members_keep_their_own_data_through_restarts() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let start = |name| EmbeddedMember::start(dir.path().join(name)).expect("it starts");
    let (one, other) = (start("one"), start("other"));
    let (to_one, to_other) = (connect(&one).await, connect(&other).await);
    assert_eq!([put(&to_one).await, put(&to_one).await, put(&to_other).await], [2, 3, 2]);
    EmbeddedMember::start(dir.path().join("one")).expect_err("the directory is in use");

    // The client stays connected but cannot react to the shutdown, because `stop` and `start` block its thread.
    one.stop().expect("it stops");
    let again = start("one");
    let to_one = connect(&again).await;
    assert_eq!([put(&to_one).await, put(&to_other).await], [4, 3]);
    let list = ClusterClient::new(to_one).member_list(pb::MemberListRequest::default()).await;
    assert_eq!(list.expect("it answers").into_inner().members[0].client_ur_ls, [again.endpoint()]);

    drop((again, other));
    until("the members have closed their files", async || !has_open_files(dir.path())).await;
}

#[tokio::test]
async fn a_member_of_a_larger_cluster_is_refused() {
    let server = Server::start(decklog_program(), &[]).await;
    let cluster = "--initial-cluster=a=unix://a:1,b=unix://b:1 --initial-advertise-peer-urls=unix://a:1";
    crate::targets::expect(&server, "snapshot save file", 0, "");
    crate::targets::expect(&server, &format!("snapshot restore file --name=a --data-dir=a {cluster}"), 0, "");
    let error = EmbeddedMember::start(server.launch.folder.path().join("a")).expect_err("it has a peer");
    assert!(error.to_string().contains("multi-member cluster"), "{error}");
    let alone = server.stop().await;
    EmbeddedMember::start(alone.data_dir()).expect("a single member starts").stop().expect("it stops");
}

/// This test runs itself in a new process, because under `cargo test` other tests change the state that it observes.
#[tokio::test]
async fn a_member_leaves_its_process_as_it_was() {
    const IS_ALONE: &str = "DECKLOG_TEST_IS_ALONE";
    if std::env::var_os(IS_ALONE).is_none() {
        let mut command = Command::new(std::env::current_exe().expect("the test has a program"));
        command.arg("a_member_leaves_its_process").env(IS_ALONE, "1").env("ETCD_ELECTION_TIMEOUT", "wrong");
        let output = CapturedProcess::run(&mut command, "", LIMIT * 2).expect("the test ends");
        assert!(output.stdout_text().contains(" 1 passed"), "{}", output.stdout_text());
        return assert_eq!(output.stderr_text(), "");
    }
    // Ignore signals above 31, because the C library installs a handler for one of them when the first thread starts.
    let handled_signals = || {
        let status = fs::read_to_string("/proc/self/status").expect("Linux has it");
        let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).expect("a mask");
        u64::from_str_radix(mask.trim(), 16).expect("a number") & 0x7fff_ffff
    };
    let open_files = || fs::read_dir("/proc/self/fd").expect("Linux lists them").count();
    let (signals, files) = (handled_signals(), open_files());
    let dir = tempfile::tempdir().expect("a temporary folder");
    let member = EmbeddedMember::start(dir.path()).expect("it starts");
    let silent = TcpStream::connect(member.endpoint().trim_start_matches("http://")).expect("it listens");
    assert_eq!(handled_signals(), signals);
    assert!(!tracing::dispatcher::has_been_set());
    member.stop().expect("it stops");
    drop(silent);
    until("the member has closed its files and sockets", async || open_files() == files).await;
}
