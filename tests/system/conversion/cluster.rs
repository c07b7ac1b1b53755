//! Migrates a three-member cluster offline, with all members stopped.

use std::process::Command;

use super::{Etcd, Load, as_decklog, assert_has_keys, convert, run, tool};
use crate::cluster::elections::STEADY;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server};

const NAMES: [&str; 3] = ["a", "b", "c"];

pub fn three_members(etcd: &Etcd, flags: &[&str]) -> [Launch; 3] {
    let mut members = NAMES.map(|_| etcd.launch(flags));
    let all: Vec<_> =
        NAMES.iter().zip(&members).map(|(name, member)| format!("{name}={}", member.peer_url())).collect();
    for (name, member) in NAMES.iter().zip(&mut members) {
        member.more_flags.extend([format!("--name={name}"), format!("--initial-cluster={}", all.join(","))]);
        member.more_flags.extend(["--heartbeat-interval=100", "--election-timeout=1000"].map(str::to_owned));
    }
    members
}

pub async fn start(members: [Launch; 3]) -> [Server; 3] {
    let mut servers = members.map(Server::spawn);
    for server in &mut servers {
        server.wait_until_it_serves().await;
    }
    servers
}

/// Checks that all members have the same contents apart from their member IDs, and returns those contents.
pub fn common_contents(etcd: &Etcd, members: &[Launch; 3]) -> Vec<String> {
    let [first, rest @ ..] = members.each_ref().map(|member| {
        let mut lines = etcd.contents(member);
        lines.retain(|line| !line.starts_with("\"MemberID\""));
        lines
    });
    assert!(rest.iter().all(|other| *other == first), "{first:?} differs from one of {rest:?}");
    first
}

/// Kills the members one after another under load, so that their raft logs end with different entries. Returns the keys
/// of the acknowledged puts.
async fn kill_under_load(servers: [Server; 3]) -> Vec<String> {
    let load = Load::start(&servers.each_ref(), 100);
    load.wait_for_more(300).await;
    drop(servers);
    load.finish().await
}

fn convert_all(words: &str, members: &[Launch; 3]) {
    members.iter().for_each(|member| print!("{}", convert(words, member)));
}

#[tokio::test]
async fn members_with_unequal_logs_migrate_and_roll_back() {
    let Some(etcd) = Etcd::or_skip("members_with_unequal_logs_migrate_and_roll_back") else { return };
    let members = three_members(&etcd, &["--snapshot-count=200", "--strict-reconfig-check=false"]);
    let servers = start(members.clone()).await;
    let late = etcd.launch(&[]).peer_url();
    let list = etcd.ctl(&members[0], &format!("member add late --learner --peer-urls={late}"));
    etcd.ctl(&members[0], &format!("member remove {}", list.split_whitespace().nth(1).expect("an id")));
    let list = etcd.ctl(&members[0], "member list");
    let mut keys = kill_under_load(servers).await;

    // No election happens between the import and the export, so the export has to write the uncommitted entries.
    convert_all("import", &members);
    convert_all("export", &members);
    keys.extend(kill_under_load(start(members.clone()).await).await);

    convert_all("import", &members);
    let servers = start(members.each_ref().map(|member| as_decklog(member, &[]))).await;
    assert_has_keys(&common_contents(&etcd, &members), &keys);
    assert_eq!(etcd.ctl(&members[1], "member list"), list);
    etcd.ctl(&members[0], "put by-decklog 1");
    let expected = common_contents(&etcd, &members);
    for server in servers {
        server.stop().await;
    }

    let refused = run(&mut tool("export --to=3.7", &members[0])).stderr_text();
    assert!(refused.contains("omit --to"), "{refused}");
    convert_all("export", &members);
    let _servers = start(members.clone()).await;
    assert_eq!(common_contents(&etcd, &members), expected);
}

#[tokio::test]
async fn restored_members_need_no_flag() {
    let Some(etcd) = Etcd::or_skip("restored_members_need_no_flag") else { return };
    let Some(etcdutl) = peer_or_skip("restored_members_need_no_flag", "etcdutl") else { return };
    let source = Server::launch(etcd.launch(&[])).await;
    let saved = source.launch.folder.path().join("saved");
    etcd.ctl(&source.launch, "put saved 1");
    etcd.ctl(&source.launch, &format!("snapshot save {}", saved.display()));
    let members = three_members(&etcd, &[]);
    for member in &members {
        let is_known =
            |flag: &String| ["--name", "--data-dir", "--initial"].iter().any(|name| flag.starts_with(name));
        let flags = member.args().into_iter().filter(is_known);
        assert_eq!(
            run(Command::new(&etcdutl).args(["snapshot", "restore"]).arg(&saved).args(flags)).code,
            Some(0)
        );
    }
    let servers = start(members.each_ref().map(|member| as_decklog(member, &[STEADY]))).await;
    etcd.ctl(&members[1], "put later 1");
    for member in &members {
        // A member serves clients only after it has published its name.
        etcd.ctl(member, "get later");
    }
    assert_has_keys(&common_contents(&etcd, &members), &["saved", "later"].map(str::to_owned));
    drop(servers);
    let refused = run(&mut tool("export", &members[0])).stderr_text();
    assert!(refused.contains("decklog move back"), "{refused}");
}
