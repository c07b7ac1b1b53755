//! Tests that migrate three members from etcd to Decklog and back, under load.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::{Mixed, etcd_version, renew, renew_at};
use crate::cluster::faults::{self, Fault};
use crate::cluster::leases::grant;
use crate::cluster::load::Load;
use crate::cluster::members::channel;
use crate::cluster::{check_after_faults, let_time_pass};
use crate::support::seeds::seed;

const LEASE_SECONDS: i64 = 10;

impl Mixed {
    async fn prepare_rollback(&self) {
        self.retry_move("finish").await;
        let version = self.retry_move(&format!("back --to {}", &etcd_version(&self.etcd)[..3])).await;
        assert!(version.contains("One member at a time"), "{version}");
    }
}

/// Renews a lease through every member until the future is dropped.
async fn keep_alive(urls: Vec<String>, id: i64) {
    let at_member = urls.iter().map(async |url| {
        loop {
            drop(tokio::time::timeout(Duration::from_secs(1), renew_at(url, id)).await);
            let_time_pass(Duration::from_millis(500)).await;
        }
    });
    join_all(at_member).await;
}

#[tokio::test]
async fn a_round_trip_under_faults_keeps_etcds_guarantees() {
    let Some(mixed) = Mixed::start("a round trip through Decklog", &[]).await else { return };
    check_round_trip(mixed).await;
}

pub(super) async fn check_round_trip(mut mixed: Mixed) {
    let seed = seed();
    let mut random = SmallRng::seed_from_u64(seed);
    let load = Load::start(&mixed.cluster, seed);
    load.recorder.has_etcd.store(true, Ordering::Relaxed);
    let lease = grant(&mixed.cluster, 0, LEASE_SECONDS).await;
    let renewals = tokio::spawn(keep_alive(mixed.cluster.urls().to_vec(), lease));
    // After each step, a fault hits the chosen leader. Decklog leads an etcd majority in one step, and etcd leads a
    // Decklog majority in another.
    let steps = [(0, Fault::IsolateLeader), (2, Fault::KillLeader), (0, Fault::CutLink)];
    let steps =
        steps.into_iter().chain([(0, Fault::IsolateLeader), (2, Fault::KillLeader), (2, Fault::CutLink)]);
    for (step, (leader, fault)) in steps.enumerate() {
        load.wait_for_writes(50).await;
        if step == 3 {
            mixed.prepare_rollback().await;
        }
        let member = step % 3;
        if step % 2 == 0 {
            mixed.cluster.kill(member)
        } else {
            mixed.cluster.stop(member).await
        }
        if step < 3 {
            mixed.take_over(member).await
        } else {
            mixed.roll_back(member).await
        }
        mixed.cluster.transfer_leadership_to(leader).await;
        load.wait_for_every_member().await;
        faults::inject(&mut mixed.cluster, fault, None, &mut random).await;
    }
    check_after_faults(&mixed.cluster, load, seed).await;
    assert_eq!(renew(&mixed.cluster, 0, &[lease]).await, [LEASE_SECONDS]);
    renewals.abort();
}

/// Writes through every member, and records the longest period in which no member acknowledged a write.
async fn write(urls: Vec<String>, longest: Arc<Mutex<Duration>>) {
    let last = Mutex::new(Instant::now());
    let at_member = urls.iter().map(async |url| {
        let (mut client, put) =
            (KvClient::new(channel(url)), pb::PutRequest { key: "k".into(), ..Default::default() });
        loop {
            // etcd does not respond to a write that was lost in a leader change, so use a timeout.
            if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_millis(250), client.put(put.clone())).await
            {
                let (pause, mut longest) =
                    (std::mem::replace(&mut *last.lock(), Instant::now()).elapsed(), longest.lock());
                *longest = pause.max(*longest);
            }
            let_time_pass(Duration::from_millis(5)).await;
        }
    });
    join_all(at_member).await;
}

/// Follows the steps of docs/migrating.md, after a rolling restart of etcd alone for comparison. Each member is the
/// leader when it stops. With `--nocapture`, the test prints the longest write pause in each round.
#[tokio::test]
async fn the_rolling_migration_in_the_manual_works() {
    let Some(mut mixed) = Mixed::start("the rolling move", &[]).await else { return };
    let longest = Arc::new(Mutex::new(Duration::ZERO));
    let writer = tokio::spawn(write(mixed.cluster.urls().to_vec(), longest.clone()));
    for (round, decklogs) in [("restart of etcd", 0), ("move to Decklog", 3), ("move back", 0)] {
        if round == "move back" {
            mixed.prepare_rollback().await;
        }
        let mut status = String::new();
        for member in 0..3 {
            mixed.cluster.transfer_leadership_to(member).await;
            mixed.cluster.stop(member).await;
            match round {
                "restart of etcd" => mixed.cluster.launch(member).await,
                "move to Decklog" => mixed.take_over(member).await,
                _ => mixed.roll_back(member).await,
            }
            status = mixed.retry_move("status").await;
        }
        assert_eq!(status.matches(decklog::internal::version::DECKLOG_VERSION).count(), decklogs, "{status}");
        println!("{round}: longest pause {:?}", std::mem::take(&mut *longest.lock()));
    }
    writer.abort();
    mixed.cluster.wait_until_equal().await;
}
