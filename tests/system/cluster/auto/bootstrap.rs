//! Tests that a cluster is bootstrapped only when all initial members are empty, and never twice.

use std::fs;
use std::process::Command;

use super::{FAST, Hosts};
use crate::support::binaries::write_executable;
use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::not_serving::assert_not_serving;
use crate::support::peers::skip_on_this_machine;
use crate::support::ports::free_port;
use crate::support::server::decklog_program;

#[tokio::test]
async fn bootstrap_waits_for_all_initial_members_and_restarts_keep_data() {
    let mut hosts = Hosts::new(4, 3, &[FAST]);
    hosts.start(&[0, 1, 3]);
    let silent = format!("empty: m-2 at {} does not respond", hosts.launches[2].peer_url());
    hosts.until_waiting(0, &silent).await;
    hosts.until_waiting(3, "does not list this member, so it can only join").await;
    assert!(assert_not_serving(hosts.launches[0].client_port).contains(&silent));
    assert!(
        !hosts.has_member(0) && hosts.launches[0].log().contains("can join the cluster and read all data")
    );
    assert!(
        hosts
            .start_until_failure(1, &other_ports().each_ref().map(String::as_str))
            .await
            .contains("is in use")
    );

    hosts.start(&[2]);
    hosts.until_ready(&[0, 1, 2, 3]).await;
    hosts.put(3, "first").await;
    let before = hosts.members(0).await;
    hosts.kill(&[0, 1, 2, 3]);
    hosts.start_until_ready(&[0, 1, 2, 3]).await;
    assert_eq!(hosts.members(0).await, before);
    hosts.check(&[0, 1, 2, 3], &["first"]).await;

    // A second bootstrap with unchanged flags produces a different cluster ID.
    hosts.lose_data(&[0, 1, 2, 3]);
    hosts.start_until_ready(&[0, 1, 2]).await;
    assert_ne!(hosts.members(0).await.0, before.0);
}

fn other_ports() -> [String; 3] {
    ["client", "peer", "metrics"].map(|kind| format!("--listen-{kind}-urls=http://127.0.0.1:{}", free_port()))
}

#[tokio::test]
async fn initial_members_with_different_tokens_wait() {
    let mut hosts = Hosts::new(2, 2, &[]);
    hosts.launches[1].more_flags.push("--initial-cluster-token=other".to_owned());
    hosts.start(&[0, 1]);
    hosts.until_waiting(0, "m-1 has a different --initial-cluster-token").await;
    assert!(!hosts.has_member(0) && !hosts.has_member(1));
}

/// The wiped member's flags list no peers, but the peers connect to it, so it learns of the cluster.
#[tokio::test]
async fn a_single_initial_member_rejoins_its_grown_cluster() {
    let mut hosts = Hosts::new(3, 1, &[FAST]);
    hosts.start_until_ready(&[0, 1, 2]).await;
    hosts.put(0, "first").await;
    hosts.lose_data(&[0]);
    hosts.start_until_ready(&[0]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
}

/// Each member has its own loopback address, and all members share a private `/etc/hosts`. The certificate contains
/// host names but no IP addresses.
#[tokio::test]
async fn a_single_initial_member_polls_every_service_address() {
    if !Command::new("unshare").args(["--mount", "true"]).output().is_ok_and(|ran| ran.status.success()) {
        return skip_on_this_machine("the service of a lone founder", "it needs a mount namespace");
    }
    let (mut hosts, port) = (Hosts::new(3, 1, &[FAST]), free_port());
    let dir = tempfile::tempdir().expect("a temporary folder");
    let ca = Authority::new(dir.path());
    ca.sign(
        "peer",
        &CertificateOptions { hosts: &["db.test", "*.db.test"], ..CertificateOptions::default() },
    );
    let (names, settings, wrapper) = (ca.file("hosts"), ca.file("host.conf"), ca.file("decklog"));
    let publish = |published: &[usize]| {
        let lines = published.iter().map(|host| format!("127.0.0.{} m-{host}.db.test db.test\n", host + 2));
        fs::write(&names, lines.collect::<String>()).expect("the file is written");
    };
    fs::write(&settings, "multi on\n").expect("the file is written");
    fs::write(ca.file("nsswitch.conf"), "hosts: files\n").expect("the file is written");
    let mounts = format!(
        "mount --bind {names} /etc/hosts && mount --bind {} /etc/nsswitch.conf",
        ca.file("nsswitch.conf")
    );
    let script = format!(
        "exec unshare --mount sh -c '{mounts} && exec \"$0\" \"$@\"' {} \"$@\"",
        decklog_program().display()
    );
    write_executable(&wrapper, format!("#!/bin/sh\nexport RESOLV_HOST_CONF={settings}\n{script}\n"));
    for (host, launch) in hosts.launches.iter_mut().enumerate() {
        launch.program = wrapper.clone().into();
        launch.more_flags.extend([
            format!("--listen-peer-urls=https://127.0.0.{}:{port}", host + 2),
            format!("--initial-advertise-peer-urls=https://m-{host}.db.test:{port}"),
            format!("--initial-cluster=m-0=https://m-0.db.test:{port}"),
            format!("--initial-cluster-service=https://db.test:{port}"),
            format!("--peer-cert-file={}", ca.file("peer.crt")),
            format!("--peer-key-file={}", ca.file("peer.key")),
            format!("--peer-trusted-ca-file={}", ca.file("ca.crt")),
            // On loopback, all connections come from 127.0.0.1.
            "--peer-skip-client-san-verification".to_owned(),
        ]);
    }
    publish(&[]);
    hosts.start(&[0, 1, 2]);
    hosts.until_waiting(0, "the name db.test (a service address) does not respond").await;
    publish(&[1, 2]);
    hosts.until_waiting(0, "does not resolve to this member yet").await;
    publish(&[0, 1, 2]);
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.put(0, "first").await;
    assert!(!hosts.launches[0].log().contains("read all data"));

    hosts.kill(&[1, 2]);
    hosts.lose_data(&[0]);
    hosts.start(&[0]);
    hosts.until_waiting(0, &format!("https://127.0.0.3:{port} (a service address) does not respond")).await;
    hosts.start(&[1, 2]);
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
}

#[tokio::test]
async fn flags_that_contradict_auto_are_refused() {
    let hosts = Hosts::new(1, 1, &[]);
    let cases: [(&[&str], &str); 7] = [
        (&["--force-new-cluster"], "use the --continue-alone code from the log"),
        (&["--restore-from-backup"], "it requires --backup-to"),
        (&["--continue-alone=true"], "copy it from the log"),
        (&["--initial-cluster-service=db.test"], "URL scheme must be"),
        (
            &["--initial-cluster-state=new", "--continue-alone=a:0123abcd"],
            "it requires --initial-cluster-state=auto",
        ),
        (&["--initial-cluster=m-0=http://127.0.0.1:1"], "but missing from --initial-advertise-peer-urls"),
        (&["--name=other"], "has duplicate url"),
    ];
    for (flags, expected) in cases {
        let log = hosts.start_until_failure(0, flags).await;
        assert!(log.contains(expected) && !hosts.launches[0].data_dir().exists(), "{flags:?}: {log}");
    }
}

#[tokio::test]
async fn members_that_expect_data_join_but_never_bootstrap() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    hosts.add_flag("--expect-data");
    hosts.lose_data(&[0]);
    hosts.start_until_ready(&[0]).await;
    hosts.lose_data(&[0, 1, 2]);
    hosts.start(&[0, 1, 2]);
    hosts.until_waiting(0, "--expect-data is set").await;
    assert!(!hosts.has_member(0));
}
