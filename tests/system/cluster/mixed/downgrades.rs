//! Tests of downgrade requests that an etcd member of a mixed cluster accepts. From etcd 3.6 on, the leader then lowers
//! the cluster version.

use super::{Mixed, decklog, etcd_version, outrun_kept_entries};
use crate::cluster::elections::STEADY;
use crate::support::until::until;

/// Repeats `ctl downgrade` against member 1 until `decklog move status` shows its result. etcd 3.5 applies the request,
/// but never responds.
async fn downgrade(mixed: &Mixed, args: &[&str], shows_result: impl Fn(bool, &str) -> bool) {
    let command = ["ctl", "--endpoints", &mixed.cluster.urls()[1], "--command-timeout=1s", "downgrade"];
    until(&format!("the status shows the result of {args:?}"), async || {
        let (_, output) = decklog(&[&command, args].concat()).await;
        let (succeeded, text) = mixed.run_move("status").await;
        println!("{output}{text}");
        shows_result(succeeded, &text)
    })
    .await;
}

/// Prevents this bug: the cluster version stayed low after a downgrade was cancelled, and Decklog opened no new
/// connections to etcd.
#[tokio::test]
async fn a_cancel_restores_the_cluster_version() {
    let Some(mut mixed) = Mixed::start("a downgrade in a mixed cluster", &[]).await else { return };
    let version = etcd_version(&mixed.etcd);
    let minor: u32 = version.split('.').nth(1).and_then(|minor| minor.parse().ok()).expect("a version");
    let (lower, is_lowered) = (format!("3.{}", minor - 1), minor >= 6);
    let refusal = format!("because the cluster has version {lower}.0");
    mixed.cluster.stop(0).await;
    mixed.take_over(0).await;
    // Member 0 runs Decklog. It restarts only before it leads, so that both old and new links are tested.
    for leader_at_cancel in [1, 0] {
        mixed.cluster.transfer_leadership_to(1).await;
        downgrade(&mixed, &["enable", &lower], |succeeded, text| {
            !succeeded && text.contains("a downgrade is enabled") && text.contains(&refusal) == is_lowered
        })
        .await;
        if leader_at_cancel == 0 {
            mixed.cluster.stop(0).await;
            mixed.cluster.launch(0).await;
            mixed.cluster.transfer_leadership_to(0).await;
        }
        downgrade(&mixed, &["cancel"], |succeeded, _| succeeded).await;
        assert_eq!(mixed.cluster.status(0).await.storage_version, format!("3.{minor}.0"));
    }
    mixed.cluster.stop(2).await;
    mixed.take_over(2).await;
    mixed.retry_move("status").await;
}

/// Prevents this bug: Decklog missed the enabled downgrade in a snapshot, treated it as cancelled, and raised the
/// cluster version again.
#[tokio::test]
async fn a_snapshot_brings_the_downgrade() {
    let started = Mixed::start("a downgrade in a snapshot", &["--snapshot-count=100", STEADY]).await;
    let Some(mut mixed) = started else { return };
    let version = etcd_version(&mixed.etcd);
    let minor: u32 = version.split('.').nth(1).and_then(|minor| minor.parse().ok()).expect("a version");
    mixed.cluster.stop(0).await;
    mixed.take_over(0).await;
    mixed.cluster.transfer_leadership_to(1).await;
    mixed.cluster.stop(0).await;
    let (lower, endpoint) = (format!("3.{}", minor - 1), mixed.cluster.urls()[1].clone());
    // etcd 3.5 never responds, so ignore the result. The final assertion checks that the downgrade is enabled.
    decklog(&["ctl", "--endpoints", &endpoint, "--command-timeout=3s", "downgrade", "enable", &lower]).await;
    outrun_kept_entries(&mixed.cluster, 1, 0).await;
    mixed.cluster.launch(0).await;
    mixed.cluster.wait_for_log(0, "installed a received snapshot").await;
    let downgrade = mixed.cluster.status(0).await.downgrade_info.unwrap_or_default();
    assert_eq!((downgrade.enabled, downgrade.target_version), (true, format!("{lower}.0")));
}
