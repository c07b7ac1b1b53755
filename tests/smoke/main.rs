//! An end-to-end test of basic cluster operation: three members of the real binary serve puts, gets, a watch and a
//! lease, and survive the loss of their leader and a restart. The client is `decklog ctl`, so no other binary is
//! needed.
//!
//! A busy host can delay any call and cause elections. So each call is repeated until it succeeds, but a response that
//! arrives must be right.

#[path = "../support/launch.rs"]
#[expect(dead_code, reason = "the system tests use more of it")]
mod launch;
#[path = "../support/ports.rs"]
mod ports;

use std::fs::{self, File};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use launch::{Launch, Process};

const BINARY: &str = env!("CARGO_BIN_EXE_decklog");
const LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[test]
fn three_members_survive_a_killed_leader_and_a_restart() {
    let members = Launch::cluster(BINARY.as_ref(), 3, &[]);
    let mut processes: Vec<_> = members.iter().map(|member| Some(member.spawn())).collect();

    assert_eq!(ctl(&members[0], "put app/first 1"), "OK\n");
    let granted = ctl(&members[1], "lease grant 3600");
    let lease = granted.split(' ').nth(1).expect("the output names the lease");
    ctl(&members[2], &format!("put app/leased 2 --lease={lease}"));
    assert_all_have(&members, "app/first\n1\napp/leased\n2\n");

    let leader = leader_of(&members);
    let follower = &members[(leader + 1) % members.len()];
    let events = follower.folder.path().join("events");
    let start_watch = || {
        let output = File::create(&events).expect("the file is created");
        Process::spawn(command(follower, "watch app/ --prefix --rev=1"), output)
    };
    let mut watch = start_watch();
    let mut await_events = |expected: &str| {
        retry(follower, || {
            // As in etcd, a slow election cancels the watch.
            if watch.status().is_some() {
                watch = start_watch();
            }
            let seen = fs::read_to_string(&events).expect("the file is readable");
            if seen.contains(expected) { Ok(()) } else { Err(format!("the watch printed {seen:?}")) }
        });
    };
    await_events("PUT\napp/first\n1\nPUT\napp/leased\n2\n");

    // Dropping a process kills it.
    processes[leader] = None;
    ctl(follower, "put app/second 3");
    await_events("PUT\napp/leased\n2\nPUT\napp/second\n3\n");

    let all_keys = "app/first\n1\napp/leased\n2\napp/second\n3\n";
    processes[leader] = Some(members[leader].spawn());
    assert_all_have(&members, all_keys);

    processes.clear();
    processes.extend(members.iter().map(|member| Some(member.spawn())));
    assert_all_have(&members, all_keys);

    // A revocation that timed out may still have taken effect.
    retry(follower, || match try_ctl(follower, &format!("lease revoke {lease}")) {
        Err(error) if !error.contains("requested lease not found") => Err(error),
        _ => Ok(()),
    });
    assert_all_have(&members, "app/first\n1\napp/second\n3\n");
}

#[test]
fn only_an_unoptimized_server_warns_about_its_build() {
    let member = Launch::new(BINARY.as_ref(), &[]);
    let _process = member.spawn();
    ctl(&member, "put key value");
    let log = member.log();
    let expected = usize::from(env!("DECKLOG_OPT_LEVEL") == "0");
    assert_eq!(log.matches("this binary is not optimized").count(), expected, "{log}");
}

fn assert_all_have(members: &[Launch], expected: &str) {
    for member in members {
        assert_eq!(ctl(member, "get app/ --prefix"), expected, "{}", member.log());
    }
}

fn leader_of(members: &[Launch]) -> usize {
    let is_leader = |member: &Launch| {
        let status: serde_json::Value =
            serde_json::from_str(&ctl(member, "endpoint status --write-out=json"))
                .expect("the output is JSON");
        status[0]["Status"]["leader"] == status[0]["Status"]["header"]["member_id"]
    };
    retry(&members[0], || members.iter().position(is_leader).ok_or_else(|| "no member leads".to_owned()))
}

/// Retries a `decklog ctl` command until it succeeds, and returns its output.
fn ctl(member: &Launch, args: &str) -> String {
    retry(member, || try_ctl(member, args))
}

fn try_ctl(member: &Launch, args: &str) -> Result<String, String> {
    let output = command(member, args).output().expect("the binary starts");
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).expect("the output is UTF-8"))
    } else {
        Err(format!("ctl {args}: {}", String::from_utf8_lossy(&output.stderr)))
    }
}

/// Builds a `decklog ctl` command with an empty environment, because a user's `ETCDCTL_` variables would conflict with
/// the flags.
fn command(member: &Launch, args: &str) -> Command {
    let mut command = Command::new(BINARY);
    command.env_clear().args(["ctl", "--endpoints", &member.client_url()]).args(args.split(' '));
    command
}

fn retry<T>(member: &Launch, mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + LIMIT;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "{error}\n{}", member.log()),
        }
        #[expect(clippy::disallowed_methods, reason = "the pause between two checks of a condition")]
        thread::sleep(POLL_INTERVAL);
    }
}
