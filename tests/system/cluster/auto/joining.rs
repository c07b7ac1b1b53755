//! Tests that members join, rejoin after losing their data, and idle while the desired cluster size excludes them.

use std::fs;
use std::process::Command;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;

use super::{FAST, Hosts};
use crate::cluster::elections::is_interrupted;
use crate::cluster::members::channel;
use crate::support::captured::CapturedProcess;
use crate::support::server::{Server, decklog_program};
use crate::support::small_disk::SmallDisk;
use crate::support::until::{LIMIT, until, wait_for};

impl Hosts {
    async fn add_learner(&self, host: usize) -> u64 {
        let request =
            pb::MemberAddRequest { peer_ur_ls: vec![self.launches[host].peer_url()], is_learner: true };
        let mut client = ClusterClient::new(channel(&self.launches[0].client_url()));
        let added = wait_for(async || match client.member_add(request.clone()).await {
            Ok(added) => Some(added.into_inner().member.expect("the new member")),
            Err(status) => {
                assert!(is_interrupted(&status), "the learner is refused: {status}");
                // The interrupted request may have been applied, in which case it must not be repeated.
                self.members(0).await.1.into_iter().find(|member| member.peer_ur_ls == request.peer_ur_ls)
            }
        });
        added.await.expect("the learner is added").id
    }

    pub(super) fn resize(&self, args: &str) {
        let mut command = Command::new(decklog_program());
        command.arg("resize").args(args.split(' ')).args(["--endpoints", &self.launches[0].client_url()]);
        let output = CapturedProcess::run(&mut command, "", LIMIT).expect("the command ends");
        assert_eq!(output.code, Some(0), "{}{}", output.stderr_text(), self.logs());
    }

    fn count_set_aside(&self, host: usize, dir: &str) -> usize {
        let entries = fs::read_dir(self.launches[host].folder.path().join(dir)).expect("the folder exists");
        entries.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with("removed-")).count()
    }
}

/// Runs with the strict reconfiguration check enabled, and with m-2 down when the wiped member starts.
#[tokio::test]
async fn a_member_without_data_gets_a_new_id() {
    let mut hosts = Hosts::bootstrapped(3, &[]).await;
    let (_, before) = hosts.members(0).await;
    hosts.kill(&[2]);
    hosts.lose_data(&[0]);
    hosts.start(&[0]);
    hosts.until_waiting(0, "m-2 does not respond").await;
    assert!(!hosts.has_member(0));
    hosts.start(&[2]);
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
    let (_, after) = hosts.members(0).await;
    assert!(after[0].id != before[0].id && after[1..] == before[1..], "{after:?}");
}

#[tokio::test]
async fn a_dead_learner_does_not_block_several_joiners() {
    let mut hosts = Hosts::bootstrapped(6, &[FAST]).await;
    hosts.add_learner(5).await;
    // An unresponsive learner is removed after ten election timeouts, so shorten the timeout.
    hosts.add_flag("--election-timeout=500");
    hosts.start(&[3, 4]);
    hosts.until_waiting(3, "cannot accept another learner").await;
    hosts.until_ready(&[3, 4]).await;
    hosts.check(&[0, 1, 2, 3, 4], &["first"]).await;
}

#[tokio::test]
async fn a_permanent_learner_blocks_a_rejoin_and_the_log_gives_the_remedy() {
    let mut hosts = Hosts::bootstrapped(4, &[FAST]).await;
    let id = hosts.add_learner(3).await;
    hosts.launches[3].more_flags.push("--promote-when-ready=false".to_owned());
    hosts.start(&[3]);
    hosts.until_logged(3, "ready to serve client requests").await;
    // Rejoining m-2 takes several membership changes, during which the learner could be promoted by mistake.
    hosts.lose_data(&[2]);
    hosts.start(&[2]);
    hosts.until_waiting(2, &format!("etcdctl member remove {id:x}, which requires no voter restart")).await;
    assert!(hosts.members(0).await.1.iter().any(|member| member.id == id && member.is_learner));
    assert!(!hosts.launches[3].log().contains("promoted"), "{}", hosts.logs());

    hosts.kill(&[3]);
    let mut client = ClusterClient::new(channel(&hosts.launches[0].client_url()));
    until("the learner is removed", async || {
        drop(client.member_remove(pb::MemberRemoveRequest { id }).await);
        hosts.members(0).await.1.iter().all(|member| member.id != id)
    })
    .await;
    hosts.until_ready(&[2]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
}

#[tokio::test]
async fn added_members_keep_their_id_and_duplicate_names_wait() {
    let mut hosts = Hosts::bootstrapped(5, &[FAST]).await;
    let id = hosts.add_learner(3).await;
    hosts.start_until_ready(&[3]).await;
    assert_eq!(hosts.members(0).await.1[3].id, id);
    hosts.launches[4].more_flags.push("--name=m-3".to_owned());
    hosts.start(&[4]);
    hosts.until_waiting(4, "another member with the name m-3").await;
    // Start a second process with the peer URL of a running member.
    let url = hosts.launches[3].peer_url();
    hosts.launches[4].more_flags.push(format!("--initial-advertise-peer-urls={url}"));
    hosts.start(&[4]);
    hosts.until_waiting(4, "is running").await;
    hosts.check(&[0, 1, 2, 3], &["first"]).await;
}

#[tokio::test]
async fn surplus_members_idle_until_the_cluster_grows() {
    let mut hosts = Hosts::new(3, 3, &[FAST]);
    hosts.launches[1].more_flags.push("--wal-dir=log-disk".to_owned());
    hosts.start_until_ready(&[0, 1, 2]).await;
    hosts.put(0, "first").await;
    // m-2 is down during the resize, so it learns of its removal only when it restarts.
    hosts.kill(&[2]);
    hosts.resize("1 --wait=removals");
    hosts.start(&[2]);
    for host in [1, 2] {
        hosts.until_waiting(host, "the cluster size is 1").await;
        assert!(hosts.has_member(host) && hosts.count_set_aside(host, "data/member") == 0);
    }
    hosts.put(0, "second").await;
    hosts.resize("3");
    hosts.until_ready(&[0, 1, 2]).await;
    hosts.check(&[0, 1, 2], &["first", "second"]).await;
    assert_eq!([hosts.count_set_aside(1, "data/member"), hosts.count_set_aside(1, "log-disk")], [1, 1]);

    // The wiped m-0 must not bootstrap an empty cluster while removed members still hold data.
    hosts.resize("1");
    hosts.until_logged(1, "restarting to wait").await;
    hosts.until_waiting(1, "the cluster size is 1").await;
    hosts.until_waiting(2, "the cluster size is 1").await;
    hosts.lose_data(&[0]);
    hosts.start(&[0]);
    hosts.until_waiting(0, "has the data of a removed member").await;
    let mut idle = hosts.processes[1].take().expect("it runs");
    idle.signal("TERM");
    assert_eq!(idle.ended().await.and_then(|status| status.code()), Some(0));
}

#[tokio::test]
async fn only_two_sets_of_old_data_are_kept() {
    let mut hosts = Hosts::bootstrapped(3, &[FAST]).await;
    let mut client = ClusterClient::new(channel(&hosts.launches[0].client_url()));
    for removals in 1..=3 {
        let request = pb::MemberRemoveRequest { id: hosts.members(0).await.1[2].id };
        // The response is lost if the leader removes itself. An election may lose the request, so only that error
        // causes a retry.
        until("no election interrupts the removal", async || {
            !client.member_remove(request).await.is_err_and(|status| is_interrupted(&status))
        })
        .await;
        until("it has joined again", async || {
            hosts.launches[2].log().matches("moved the removed member's data aside").count() == removals
        })
        .await;
        hosts.until_ready(&[2]).await;
        assert_eq!(hosts.count_set_aside(2, "data/member"), removals.min(2));
    }
    hosts.check(&[0, 1, 2], &["first"]).await;
}

#[tokio::test]
async fn old_data_is_deleted_for_space_unless_it_may_hold_lost_writes() {
    let mut hosts = Hosts::new(3, 3, &[FAST]);
    let Some(_disk) = SmallDisk::mount("room for a member", &hosts.launches[1].data_dir(), 256) else {
        return;
    };
    hosts.start_until_ready(&[0, 1, 2]).await;
    hosts.put(0, "first").await;
    hosts.resize("1");
    hosts.until_waiting(1, "the cluster size is 1").await;
    // A `removed-ID` directory left by an earlier release may hold writes that the cluster lacks, so it must be kept.
    let unknown = hosts.launches[1].data_dir().join("member/removed-0000000000000007");
    fs::create_dir(&unknown).expect("the folder is created");
    fs::write(unknown.join("data"), vec![1; 162 << 20]).expect("the file fits");
    hosts.resize("3 --wait=removals");
    hosts.until_waiting(1, "move removed-0000000000000007 elsewhere").await;
    hosts.until_ready(&[2]).await;
    assert_eq!(hosts.count_set_aside(1, "data/member"), 1);
    fs::remove_dir_all(unknown).expect("it was kept");
    hosts.until_ready(&[1]).await;
    hosts.check(&[0, 1, 2], &["first"]).await;
}

/// etcd accepts membership changes only from clients, so a joining member cannot add itself.
#[tokio::test]
async fn etcd_is_joined_after_member_add() {
    let Some(etcd) = crate::support::peers::peer_or_skip("auto next to etcd", "etcd") else { return };
    let mut hosts = Hosts::new(2, 2, &[]);
    let mut launch = hosts.launches[0].clone();
    launch.program = etcd;
    launch.more_flags = vec!["--name=m-0".to_owned(), format!("--initial-cluster=m-0={}", launch.peer_url())];
    let _etcd = Server::launch(launch).await;
    hosts.put(0, "first").await;
    hosts.start(&[1]);
    hosts.until_waiting(1, "If the leader runs etcd").await;
    hosts.add_learner(1).await;
    hosts.until_ready(&[1]).await;
    hosts.check(&[0, 1], &["first"]).await;
}
