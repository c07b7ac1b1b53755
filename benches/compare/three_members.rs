//! Compares three-member clusters of Decklog and etcd, with the same heartbeat interval and election timeout. The load
//! goes to the leader, to a follower or to all members. Other cases measure a failover, and a new member that joins a
//! cluster with a full store.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::client;
use crate::figures::figure;
use crate::load::Load;
use crate::options::Options;
use crate::report::Case;
use crate::servers::{Binaries, Cluster, Machine, Member};

/// Flags for both servers. kubeadm sets the same snapshot count. With etcd's default of 100 000, a new member would
/// receive the raft log instead of a snapshot.
pub const FLAGS: &[&str] = &["--heartbeat-interval=100", "--election-timeout=1000", "--snapshot-count=10000"];

#[derive(Clone, Copy)]
enum LoadTarget {
    Leader,
    Follower,
    All,
}

/// The name, the arguments of `decklog bench`, and the target of the load.
const CASES: &[(&str, &[&str], LoadTarget)] = &[
    ("put, 1 client, to the leader", &["put", "--clients", "1", "--connections", "1"], LoadTarget::Leader),
    ("put, 1 client, to a follower", &["put", "--clients", "1", "--connections", "1"], LoadTarget::Follower),
    (
        "put, 100 clients, to the leader",
        &["put", "--clients", "100", "--connections", "12"],
        LoadTarget::Leader,
    ),
    (
        "put, 100 clients, to all members",
        &["put", "--clients", "100", "--connections", "12"],
        LoadTarget::All,
    ),
    (
        "put, 1000 clients, to all members",
        &["put", "--clients", "1000", "--connections", "99"],
        LoadTarget::All,
    ),
    (
        "range, linearizable, 100 clients, to all members",
        &["range", "--fill", "--clients", "100", "--connections", "12"],
        LoadTarget::All,
    ),
    (
        "80% reads and 20% writes, 100 clients, to all members",
        &["mixed", "--fill", "--clients", "100", "--connections", "12"],
        LoadTarget::All,
    ),
];

const FAILOVER: &str = "failover time, leader killed";
/// The case in which SIGSTOP freezes the leader without closing its connections. As after a network failure, the
/// followers only notice missing heartbeats.
const UNRESPONSIVE: &str = "failover time, leader unresponsive";
const JOIN_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// # Errors
/// A server or the load tool fails.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    let wanted: Vec<_> = CASES.iter().filter(|(name, _, _)| options.wants(name)).collect();
    *cases = wanted.iter().map(|(name, args, _)| Case::new(name, args)).collect();
    for round in 0..options.rounds {
        for (case, (name, args, target)) in cases.iter_mut().zip(&wanted) {
            eprintln!("round {} of {}: {name}", round + 1, options.rounds);
            for kind in binaries.round_order(round) {
                let cluster = Cluster::start(binaries.of(kind), 3, FLAGS).await?;
                let endpoints = targets(&cluster, *target).await?;
                let load = Load::on(&cluster, &binaries.decklog, args, &endpoints).seconds(options.seconds);
                case.add(kind, load.run()?);
            }
        }
    }
    let joining = format!("new member catch-up time, {} keys", figure(options.keys as f64));
    // Split the repetitions into two parts, so that each server runs first in one of them.
    for part in 0..2 {
        let of_part = |all: usize| (all + 1 - part) / 2;
        for kind in binaries.round_order(part) {
            for name in [FAILOVER, UNRESPONSIVE, &joining].into_iter().filter(|name| options.wants(name)) {
                eprintln!("part {} of 2, {kind:?}: {name}", part + 1);
                let binary = binaries.of(kind);
                let times = match name {
                    FAILOVER => failover(binary, "KILL", of_part(options.kills)).await?,
                    UNRESPONSIVE => failover(binary, "STOP", of_part(options.kills)).await?,
                    _ => join(binary, options.keys, of_part(options.rounds)).await?,
                };
                for took in times {
                    Case::named(cases, name, "ms").add(kind, milliseconds(took));
                }
            }
        }
    }
    crate::idle::measure(binaries, options, cases).await
}

async fn targets(cluster: &Cluster, target: LoadTarget) -> Result<Vec<String>, String> {
    let endpoints = cluster.endpoints();
    let leader = client::leader(&endpoints).await?;
    Ok(match target {
        LoadTarget::Leader => vec![endpoints[leader].clone()],
        LoadTarget::Follower => vec![endpoints[(leader + 1) % endpoints.len()].clone()],
        LoadTarget::All => endpoints,
    })
}

fn milliseconds(took: Duration) -> Value {
    json!({"once": took.as_secs_f64() * 1e3})
}

/// Sends `signal` to the leader, measures the time until a write succeeds, and then kills and restarts that member.
/// Repeats this `kills` times.
async fn failover(binary: &str, signal: &str, kills: usize) -> Result<Vec<Duration>, String> {
    let mut cluster = Cluster::start(binary, 3, FLAGS).await?;
    let mut results = Vec::new();
    for _ in 0..kills {
        let endpoints = cluster.endpoints();
        let leader = client::leader(&endpoints).await?;
        let survivors: Vec<_> = (0..3).filter(|index| *index != leader).collect();
        let channels = survivors.iter().map(|index| client::channel(&endpoints[*index]));
        let channels = channels.collect::<Result<Vec<_>, _>>()?;
        for channel in &channels {
            // This put opens the connection before the measurement, and checks that the member serves.
            client::put(channel.clone(), "before").await.map_err(|status| status.to_string())?;
        }
        let started = Instant::now();
        cluster.members[leader].signal(signal)?;
        client::wait_for_write(&channels).await?;
        results.push(started.elapsed());
        cluster.members[leader].kill();
        cluster.members[leader].launch();
        cluster.members[leader].wait_until_healthy().await?;
    }
    Ok(results)
}

async fn join(binary: &str, keys: u64, times: usize) -> Result<Vec<Duration>, String> {
    if times == 0 {
        return Ok(Vec::new());
    }
    let cluster = Cluster::start(binary, 3, FLAGS).await?;
    let leader = leader_of(&cluster).await?;
    client::fill(&leader, keys).await?;
    let mut results = Vec::new();
    for _ in 0..times {
        let (took, _new_member) = tokio::select! {
            joined = join_once((&cluster, &leader), keys, Machine::Shared) => joined?,
            error = keep_writing(&leader) => return Err(error),
        };
        results.push(took);
    }
    Ok(results)
}

/// Writes periodically until a put fails, and returns the error. The writes are needed because etcd 3.7.1 does not
/// advance its applied index when it installs a snapshot. Until the next entry arrives, a new member rejects its own
/// startup proposal with "too many requests", so it may never serve in an idle cluster.
async fn keep_writing(leader: &Channel) -> String {
    loop {
        tokio::time::sleep(WRITE_INTERVAL).await;
        if let Err(status) = client::put(leader.clone(), "joining").await {
            return format!("a put failed while a member was joining: {status}");
        }
    }
}

pub async fn leader_of(cluster: &Cluster) -> Result<Channel, String> {
    let endpoints = cluster.endpoints();
    client::channel(&endpoints[client::leader(&endpoints).await?])
}

/// Adds a learner to a filled cluster, waits until it reaches the revision that the leader had beforehand, and removes
/// it. Returns the catch-up time and the member. The caller drops the member, because killing it and deleting its data
/// takes time.
pub async fn join_once(
    (cluster, leader): (&Cluster, &Channel),
    keys: u64,
    machine: Machine,
) -> Result<(Duration, Member), String> {
    let revision = client::known_revision(leader).await?;
    let mut new_member = cluster.new_member(machine)?;
    let id = client::add_learner(leader, &new_member.peer_url()).await?;
    client::wait_until_known(&cluster.endpoints(), id).await?;
    let channel = client::channel(&new_member.endpoint())?;
    let started = Instant::now();
    new_member.launch();
    while client::revision(&channel).await < Some(revision) {
        new_member.check_running()?;
        if started.elapsed() > JOIN_TIMEOUT {
            let logs = Vec::from_iter(cluster.members.iter().chain([&new_member]).map(Member::log_tail));
            return Err(format!("the new member is not in sync in time\n{}", logs.join("\n")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let took = started.elapsed();
    let count = client::count(&channel).await?;
    if count != keys {
        return Err(format!("the new member has {count} of {keys} keys"));
    }
    client::remove(leader, id).await?;
    Ok((took, new_member))
}
