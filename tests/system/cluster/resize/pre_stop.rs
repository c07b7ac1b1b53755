//! The command that a pod of the chart runs before it stops. tests/kubeadm.sh runs it in real pods.

use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime};

use decklog::config::InitialMember;
use decklog::datadir::KnownMembers;
use decklog::ids::MemberId;

use super::named;
use crate::support::captured::CapturedProcess;
use crate::support::server::{Server, decklog_program};
use crate::support::until::LIMIT;

/// Known bug: it stopped without DNS, with a damaged list of members, as one of two, and after a second deletion.
#[tokio::test]
async fn a_ready_member_waits_without_finding_the_others() {
    let server = Server::launch(named(decklog_program(), "m0")).await;
    let folders = [(); 3].map(|()| tempfile::tempdir().expect("a folder"));
    let [without_dns, damaged, all_deleted] = folders.each_ref().map(|folder| folder.path().join("member"));
    for home in [&without_dns, &damaged, &all_deleted] {
        fs::create_dir(home).expect("a new folder");
        let identity = server.launch.data_dir().join("member/decklog.json");
        fs::copy(identity, home.join("decklog.json")).expect("the member has an identity");
    }
    // A name with an empty label fails without a question to DNS.
    let member = |id| InitialMember {
        id: MemberId(id),
        name: format!("m{id}"),
        peer_urls: vec!["http://no..name:2380".to_owned()],
    };
    for (home, others) in [(&without_dns, vec![member(1), member(2)]), (&all_deleted, vec![member(1)])] {
        KnownMembers::of(home).expect("no file yet").set_members(others).expect("the file is written");
    }
    fs::write(damaged.join("members.json"), "{").expect("the file is written");
    let forgotten = fs::File::create(folders[0].path().join("decklog-stop-anyway")).expect("a new file");
    forgotten.set_modified(SystemTime::now() - Duration::from_secs(600)).expect("its time is set");

    let hooks = folders.each_ref().map(|folder| {
        let mut command = Command::new(decklog_program());
        let known_host = if all_deleted.starts_with(folder.path()) { "localhost" } else { "no..name" };
        command.args(["resize", "--chart-ready-host=no..name", "--chart-known-host", known_host]);
        command.arg(format!("--chart-own-probe={}", server.launch.client_url()));
        command.env("TMPDIR", folder.path());
        CapturedProcess::spawn(command.arg("--chart-pre-stop").arg(folder.path()))
    });
    for hook in &hooks {
        let said = hook.wait_for_lines(1, LIMIT).expect("a line");
        assert_eq!(String::from_utf8_lossy(&said), "Waiting: the quorum may need this member.\n");
    }
    let assert_ends = |hook: CapturedProcess| {
        let output = hook.end(LIMIT).expect("the command ends");
        assert!(output.code == Some(0) && output.stdout_text().ends_with("may stop.\n"), "{output:?}");
    };
    let [first, others @ ..] = hooks;
    let mut insist = Command::new(decklog_program());
    insist.args(["resize", "--stop-anyway"]).env("TMPDIR", folders[0].path());
    assert!(insist.output().expect("the command runs").status.success());
    assert_ends(first);
    server.kill();
    others.into_iter().for_each(assert_ends);
}
