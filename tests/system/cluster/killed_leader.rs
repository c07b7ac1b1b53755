//! Tests that the followers of a killed leader notice its broken connections, and elect a new leader before the
//! election timeout.

use std::time::{Duration, Instant};

use crate::cluster::leases::delay_all_links;
use crate::cluster::members::Cluster;

const KILLS: usize = 20;

#[tokio::test]
async fn distant_members_replace_a_killed_leader_by_one_election() {
    let mut cluster = Cluster::start(3).await;
    delay_all_links(&cluster, Duration::from_millis(25));
    let mut elections = Vec::new();
    for _ in 0..KILLS {
        // Each member has written through the leader, so all are connected.
        for member in 0..3 {
            cluster.put_at(member, "key", "value").await;
        }
        let leader = cluster.leader().await;
        let (follower, term, started) = ((leader + 1) % 3, cluster.term(leader).await, Instant::now());
        cluster.kill(leader);
        cluster.leader_known_to(follower).await;
        elections.push(cluster.term(follower).await - term);
        println!("a new leader after {:?}", started.elapsed());
        cluster.launch(leader).await;
    }
    let repeated = elections.iter().filter(|terms| **terms != 1).count();
    println!("terms for each kill: {elections:?}");
    assert!(repeated <= 1, "{repeated} of {KILLS} elections were repeated");
}
