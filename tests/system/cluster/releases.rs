//! Tests clusters that mix members of Decklog's first release with members of the current build. Also provides the
//! released binaries to other tests.

use std::path::{Path, PathBuf};
use std::process::Command;

use decklog::internal::wire::etcdserverpb::DowngradeRequest;
use decklog::internal::wire::etcdserverpb::downgrade_request::DowngradeAction;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use tonic::{Code, Status};

use crate::cluster::leases::{Renewals, grant};
use crate::cluster::members::{Cluster, Options, channel};
use crate::cluster::membership;
use crate::support::binaries::write_executable;
use crate::support::peers::{peers_directory, skip_on_this_machine};

/// Unpacks the first release's binary into `directory`, if this machine has it.
pub fn first_release(directory: &Path) -> Option<PathBuf> {
    released_binary("f862fe8", directory)
}

/// The directory with `COMMIT/decklog.xz` for each release. `tests/support/fetch.sh released` builds these.
pub fn releases_directory() -> PathBuf {
    std::env::var_os("DECKLOG_RELEASED").map_or_else(|| peers_directory().join("released"), PathBuf::from)
}

/// Unpacks the binary that was released from `commit` into `directory`. Returns `None`, and reports the test as
/// skipped, if this machine lacks it.
pub fn released_binary(commit: &str, directory: &Path) -> Option<PathBuf> {
    let archive = releases_directory().join(commit).join("decklog.xz");
    if !archive.exists() {
        let reason =
            format!("there is no {}; `tests/support/fetch.sh released` builds it", archive.display());
        skip_on_this_machine("members of an earlier release", &reason);
        return None;
    }
    let binary = directory.join("decklog");
    let unpacked = Command::new("xz").arg("-dc").arg(archive).output().expect("xz is installed");
    assert!(unpacked.status.success(), "the released program could not be unpacked");
    write_executable(&binary, unpacked.stdout);
    Some(binary)
}

/// Restarts a member with the first release's binary, following the manual's rollback procedure. Returns the binary
/// that the member ran before.
pub async fn roll_back_member(cluster: &mut Cluster, member: usize, old_binary: &Path) -> PathBuf {
    let flag = format!("--data-dir={}", cluster.data_dir(member).join("member").display());
    cluster.kill(member);
    cluster.add_flags(member, &[&flag]);
    let new_binary = std::mem::replace(&mut cluster.launch_of_stopped(member).program, old_binary.to_owned());
    cluster.launch(member).await;
    new_binary
}

pub async fn downgrade(cluster: &Cluster, member: usize, action: DowngradeAction) -> Result<String, Status> {
    let request = DowngradeRequest { action: action.into(), version: "3.6".to_owned() };
    let response = MaintenanceClient::new(channel(&cluster.urls()[member])).downgrade(request).await;
    response.map(|response| response.into_inner().version)
}

#[tokio::test]
async fn an_older_member_blocks_a_downgrade() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let Some(old_binary) = first_release(directory.path()) else { return };
    let mut cluster = Cluster::start_with(3, Options::without_reconfig_check(0).steady()).await;
    let new_binary = roll_back_member(&mut cluster, 2, &old_binary).await;
    cluster.put_at(2, "key", "value").await;
    assert_eq!(
        downgrade(&cluster, 0, DowngradeAction::Validate).await.expect("a downgrade is possible"),
        "3.7"
    );
    let refused =
        downgrade(&cluster, 0, DowngradeAction::Enable).await.expect_err("one member has the older release");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(
        refused.message().contains("(m2) does not support this request"),
        "the error does not name the older member: {refused}"
    );
    cluster.replace_binary(2, &new_binary).await;
    assert_eq!(
        downgrade(&cluster, 1, DowngradeAction::Enable).await.expect("all members have the new release"),
        "3.7"
    );
    cluster.wait_until_equal().await;
    for member in 0..3 {
        let info =
            cluster.status(member).await.downgrade_info.expect("every status has downgrade information");
        assert_eq!((info.enabled, info.target_version.as_str()), (true, "3.6.0"));
    }
    // The old binary cannot read the newer data format, so the member can no longer be rolled back. Status can show
    // the downgrade before the new format is on disk, but a later write is acknowledged only after that.
    cluster.put_at(2, "key", "value").await;
    cluster.kill(2);
    cluster.launch_of_stopped(2).program.clone_from(&old_binary);
    let log = cluster.start_until_failure(2).await;
    assert!(
        log.contains("has the format 6, and this version knows 5"),
        "the start did not report the format: {log}"
    );
    cluster.launch_of_stopped(2).program.clone_from(&new_binary);
    cluster.launch(2).await;
    // The others refuse a new member with the old release.
    let (member, url) = cluster.prepare_member().await;
    membership::add_member(&cluster, 0, &url, true).await.expect("the member is added");
    cluster.launch_of_stopped(member).program.clone_from(&old_binary);
    let process = cluster.spawn(member);
    cluster.wait_for_log(member, "this member's release of Decklog does not support").await;
    drop(process);
    let second_enable =
        downgrade(&cluster, 0, DowngradeAction::Enable).await.expect_err("a downgrade is in progress");
    assert_eq!(second_enable.message(), "etcdserver: cluster has a downgrade job in progress");
    downgrade(&cluster, 1, DowngradeAction::Cancel).await.expect("the downgrade is cancelled");
    let second_cancel =
        downgrade(&cluster, 0, DowngradeAction::Cancel).await.expect_err("no downgrade is in progress");
    assert_eq!(second_cancel.message(), "etcdserver: no inflight downgrade job");
}

#[tokio::test]
async fn leases_are_renewed_between_releases() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let Some(old_binary) = first_release(directory.path()) else { return };
    let mut cluster = Cluster::start(3).await;
    roll_back_member(&mut cluster, 2, &old_binary).await;
    let id = grant(&cluster, 0, 600).await;
    for (leader, follower) in [(2, 0), (0, 2)] {
        cluster.transfer_leadership_to(leader).await;
        let ttls = Renewals::open(&cluster, follower).await.renew(&[id, 7].repeat(20)).await;
        assert_eq!(ttls, [600, 0].repeat(20));
    }
}
