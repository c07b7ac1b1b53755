//! Tests clients that reach the cluster only through two gRPC proxies, while members and proxies are killed.

mod failover;

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::check_after_faults;
use super::faults::{self, Fault};
use super::load::Load;
use super::members::{Cluster, Options};
use crate::support::proxy::Proxy;
use crate::support::seeds::seed;

#[tokio::test]
async fn histories_through_two_proxies_are_linearizable() {
    let seed = seed();
    let mut random = SmallRng::seed_from_u64(seed);
    let mut cluster = Cluster::start_with(3, Options { seed, ..Options::default() }).await;
    let mut proxies = [Proxy::grpc(cluster.urls(), &[]).await, Proxy::grpc(cluster.urls(), &[]).await];
    let load = Load::start_at(&proxies.each_ref().map(Proxy::url), seed);
    let faults = [Fault::KillLeader, Fault::Kill, Fault::RollingRestart, Fault::PauseLeader, Fault::KillAll];
    for (round, fault) in faults.into_iter().enumerate() {
        load.wait_for_writes(100).await;
        faults::inject(&mut cluster, fault, None, &mut random).await;
        load.wait_for_writes(100).await;
        proxies[round % 2].kill_and_start().await;
    }
    check_after_faults(&cluster, load, seed).await;
}
