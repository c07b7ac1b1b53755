//! Tests with etcd members that Decklog must not work with: an untested etcd version, and a member that was rolled back
//! to etcd while the migration was being finalized.

use decklog::internal::wire::moving::SetMixedRequest;
use decklog::internal::wire::moving::move_client::MoveClient;

use super::{Mixed, decklog, etcd_3_5_or_skip, etcd_with_version};
use crate::cluster::lost_store::put_several;
use crate::cluster::members::{Acknowledged, channel};
use crate::cluster::network::Link;
use crate::support::until::until;

/// Uses a copy of real etcd that is patched to report an older version.
#[tokio::test]
async fn an_untested_etcd_needs_the_flag() {
    let Some(etcd) = etcd_3_5_or_skip("an_untested_etcd_needs_the_flag") else { return };
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut mixed = Mixed::start_unchecked(etcd_with_version(&etcd, "3.5.15", dir.path()), 3, &[]).await;
    mixed
        .wait_for_refusal("check", &["it runs etcd 3.5.15, but only etcd 3.5.16", "brief downtime instead"])
        .await;
    let mut acknowledged = Acknowledged::new();
    mixed.cluster.stop(0).await;
    put_several(&mixed.cluster, 1, "without the flag", &mut acknowledged).await;
    mixed.use_decklog(0);
    let refusing = mixed.cluster.spawn(0);
    mixed.cluster.wait_for_log(0, "or use --mix-with-untested-etcd at your own risk").await;
    put_several(&mixed.cluster, 1, "while it refuses", &mut acknowledged).await;
    let log = mixed.cluster.log(0);
    assert!(!log.contains("connected to a member") && !log.contains("ready to serve"), "{log}");
    drop(refusing);

    mixed.cluster.add_flags(0, &["--mix-with-untested-etcd"]);
    mixed.cluster.launch(0).await;
    mixed.cluster.transfer_leadership_to(0).await;
    put_several(&mixed.cluster, 1, "with the flag", &mut acknowledged).await;
    mixed.wait_for_refusal("status", &["which runs etcd 3.5.15, because only"]).await;
    mixed.retry_move("status --mix-with-untested-etcd").await;
    mixed.cluster.check(&acknowledged).await;
}

/// Member 2 stops after the checks for finalizing have passed, but before it receives the finalizing entry. Member 1
/// stops after it has received that entry.
#[tokio::test]
async fn an_export_during_finalization_loses_nothing() {
    let Some(mut mixed) = Mixed::start("an export during the finish", &[]).await else { return };
    for member in 0..3 {
        mixed.cluster.stop(member).await;
        mixed.take_over(member).await;
    }
    let (mut acknowledged, cluster) = (Acknowledged::new(), &mixed.cluster);
    put_several(cluster, 2, "mixed", &mut acknowledged).await;
    // A blocked link counts as connected for some seconds. On a busy machine, the request may come too late.
    until("the move is finished without member 2", async || {
        cluster.network.heal();
        cluster.transfer_leadership_to(0).await;
        mixed.retry_move("status").await;
        (0..2).for_each(|from| cluster.network.set(from, 2, Link { is_blocked: true, ..Link::default() }));
        MoveClient::new(channel(&cluster.urls()[0])).set_mixed(SetMixedRequest::default()).await.is_ok()
    })
    .await;
    put_several(cluster, 1, "finished", &mut acknowledged).await;
    (1..3).for_each(|member| mixed.cluster.kill(member));
    mixed.cluster.network.heal();

    let (succeeded, text) = decklog(&["export", &mixed.cluster.data_dir(1).to_string_lossy()]).await;
    assert!(!succeeded && text.contains("run `decklog move back`"), "{text}");
    mixed.export(2).await;
    let mut etcd = mixed.cluster.spawn(2);
    mixed.cluster.launch(1).await;
    // The Decklog members do not count the etcd member's vote, and send it nothing.
    put_several(&mixed.cluster, 1, "next to etcd", &mut acknowledged).await;
    for member in 0..2 {
        mixed
            .cluster
            .wait_for_log(member, "the migration to Decklog is finalized; convert that member")
            .await;
    }
    let log = mixed.cluster.log(2);
    assert!(etcd.status().is_none() && !log.contains("ready to serve"), "{log}");
    drop(etcd);

    mixed.take_over(2).await;
    mixed.cluster.check(&acknowledged).await;
    assert!(mixed.retry_move("status").await.contains("The move is finished"));
}
