//! Faults to inject into a three-member cluster under load. Each fault is temporary: afterwards, all members run and
//! the network works.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use rand::RngExt;
use rand::rngs::SmallRng;
use tonic::Status;

use crate::cluster::let_time_pass;
use crate::cluster::members::{Cluster, channel};
use crate::cluster::network::Link;
use crate::support::until::wait_for;

const MEMBERS: usize = 3;
/// Longer than any election timeout.
const LONG_PAUSE_MS: std::ops::Range<u64> = 2200..4000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Kill,
    KillLeader,
    KillAll,
    Pause,
    /// The leader is paused for long enough that another leader is elected.
    PauseLeader,
    Stop,
    RollingRestart,
    /// Nothing passes to or from the leader.
    IsolateLeader,
    IsolateFollower,
    /// The leader's messages are blocked. It still receives messages.
    BlockLeaderOutput,
    /// Messages to the leader are blocked. Its own messages arrive.
    BlockLeaderInput,
    BlockFollowerOutput,
    BlockFollowerInput,
    /// One link is cut. Both of its members still reach the third one.
    CutLink,
    CutLinkOneWay,
    /// All links are cut, so no quorum is left.
    CutAllLinks,
    /// All messages are delayed.
    SlowNetwork,
    /// One member has little bandwidth.
    LowBandwidth,
    /// Random connections break, and random bytes are delayed.
    UnreliableNetwork,
    /// The connections of one member pass nothing, and neither end gets an error.
    HalfOpenConnections,
    /// A member is killed while it is isolated. The others keep half-open connections.
    KillIsolated,
    FullDisk,
    /// A member loses its data. It is removed and added again, as an operator would do.
    LoseData,
    /// A running member is removed, and replaced by a new member that joins as a learner.
    Replace,
}

use Fault as F;

const ALL: [Fault; 24] = [
    F::Kill,
    F::KillLeader,
    F::KillAll,
    F::Pause,
    F::PauseLeader,
    F::Stop,
    F::RollingRestart,
    F::IsolateLeader,
    F::IsolateFollower,
    F::BlockLeaderOutput,
    F::BlockLeaderInput,
    F::BlockFollowerOutput,
    F::BlockFollowerInput,
    F::CutLink,
    F::CutLinkOneWay,
    F::CutAllLinks,
    F::SlowNetwork,
    F::LowBandwidth,
    F::UnreliableNetwork,
    F::HalfOpenConnections,
    F::KillIsolated,
    F::FullDisk,
    F::LoseData,
    F::Replace,
];

impl Fault {
    pub fn random(random: &mut SmallRng) -> Self {
        ALL[random.random_range(0..ALL.len())]
    }

    /// Parses the name that `Debug` prints.
    pub fn from_name(name: &str) -> Option<Self> {
        ALL.into_iter().find(|fault| format!("{fault:?}") == name)
    }
}

/// Injects a fault and waits until it is over. `small_disk` is the member with a small disk.
pub async fn inject(cluster: &mut Cluster, fault: Fault, small_disk: Option<usize>, random: &mut SmallRng) {
    let leader = cluster.leader().await;
    let any_member = random.random_range(0..MEMBERS);
    let follower = (leader + random.random_range(1..MEMBERS)) % MEMBERS;
    let third = MEMBERS - leader - follower;
    let time = Duration::from_millis(random.random_range(200..2000));
    println!("{fault:?} for {time:?}: leader {leader}, follower {follower}, random member {any_member}");
    match fault {
        F::Kill => kill(cluster, &[any_member], time).await,
        F::KillLeader => kill(cluster, &[leader], time).await,
        F::KillAll => kill(cluster, &[0, 1, 2], Duration::ZERO).await,
        F::Pause => pause(cluster, any_member, time).await,
        F::PauseLeader => {
            let time = Duration::from_millis(random.random_range(LONG_PAUSE_MS));
            pause(cluster, leader, time).await;
        }
        F::Stop => restart(cluster, &[any_member]).await,
        F::RollingRestart => restart(cluster, &[0, 1, 2]).await,
        F::IsolateLeader => cut(cluster, &[(leader, follower), (leader, third)], Cut::BothWays, time).await,
        F::IsolateFollower => {
            cut(cluster, &[(follower, leader), (follower, third)], Cut::BothWays, time).await
        }
        F::BlockLeaderOutput => cut(cluster, &[(leader, follower), (leader, third)], Cut::OneWay, time).await,
        F::BlockLeaderInput => cut(cluster, &[(follower, leader), (third, leader)], Cut::OneWay, time).await,
        F::BlockFollowerOutput => {
            cut(cluster, &[(follower, leader), (follower, third)], Cut::OneWay, time).await
        }
        F::BlockFollowerInput => {
            cut(cluster, &[(leader, follower), (third, follower)], Cut::OneWay, time).await
        }
        F::CutLink => cut(cluster, &[(leader, follower)], Cut::BothWays, time).await,
        F::CutLinkOneWay => {
            cut(cluster, &[(any_member, (any_member + 1) % MEMBERS)], Cut::OneWay, time).await
        }
        F::CutAllLinks => cut(cluster, &[(0, 1), (1, 2), (2, 0)], Cut::BothWays, time).await,
        F::SlowNetwork => {
            let delay = Duration::from_millis(random.random_range(5..150));
            set_all_links(cluster, Link { delay, ..Link::default() }, time).await;
        }
        F::LowBandwidth => {
            let link = Link { bytes_per_second: random.random_range(8 << 10..256 << 10), ..Link::default() };
            for other in [leader, third] {
                cluster.network.set(other, follower, link);
                cluster.network.set(follower, other, link);
            }
            let_time_pass(time).await;
        }
        F::UnreliableNetwork => {
            let link = Link { breaks_one_in: 40, stalls_one_in: 30, ..Link::default() };
            set_all_links(cluster, link, time).await;
        }
        F::HalfOpenConnections => {
            cluster.network.make_half_open(follower, leader);
            cluster.network.make_half_open(follower, third);
            let_time_pass(time).await;
        }
        F::KillIsolated => kill_isolated(cluster, any_member, time).await,
        F::FullDisk => fill_disk(cluster, small_disk.expect("a member has a small disk"), time).await,
        F::LoseData => replace_lost_data(cluster, any_member).await,
        F::Replace => replace_member(cluster, any_member).await,
    }
    cluster.network.heal();
}

/// Stops and starts one member after the other.
async fn restart(cluster: &mut Cluster, members: &[usize]) {
    for &member in members {
        cluster.stop(member).await;
        cluster.launch(member).await;
    }
}

enum Cut {
    BothWays,
    OneWay,
}

async fn kill(cluster: &mut Cluster, members: &[usize], time: Duration) {
    members.iter().for_each(|member| cluster.kill(*member));
    let_time_pass(time).await;
    cluster.launch_members(members).await;
}

async fn pause(cluster: &Cluster, member: usize, time: Duration) {
    cluster.signal(member, "STOP");
    let_time_pass(time).await;
    cluster.signal(member, "CONT");
}

/// Blocks all messages from the first to the second member of each pair.
async fn cut(cluster: &Cluster, links: &[(usize, usize)], how: Cut, time: Duration) {
    let blocked_link = Link { is_blocked: true, ..Link::default() };
    for (from, to) in links {
        cluster.network.set(*from, *to, blocked_link);
        if let Cut::BothWays = how {
            cluster.network.set(*to, *from, blocked_link);
        }
    }
    let_time_pass(time).await;
}

async fn set_all_links(cluster: &Cluster, link: Link, time: Duration) {
    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        cluster.network.set(from, to, link);
        cluster.network.set(to, from, link);
    }
    let_time_pass(time).await;
}

async fn kill_isolated(cluster: &mut Cluster, member: usize, time: Duration) {
    let (one, other) = ((member + 1) % MEMBERS, (member + 2) % MEMBERS);
    cut(cluster, &[(member, one), (member, other)], Cut::BothWays, time).await;
    cluster.kill(member);
    // The old connections stay half-open, and the member restarts on a working network.
    cluster.network.make_half_open(member, one);
    cluster.network.make_half_open(member, other);
    cluster.network.heal();
    cluster.launch(member).await;
}

/// A member on a full disk uses its reserved space, then refuses writes. It continues when there is space again.
async fn fill_disk(cluster: &mut Cluster, member: usize, time: Duration) {
    let Some(disk) = cluster.disk(member) else { return };
    disk.fill();
    let_time_pass(time).await;
    assert!(!cluster.has_exited(member), "member {member} ended on a full disk: {}", cluster.log(member));
    cluster.disk(member).expect("the member has a small disk").free_space();
}

async fn replace_lost_data(cluster: &mut Cluster, member: usize) {
    let url = cluster.peer_url(member);
    cluster.kill(member);
    remove_member(cluster, member).await;
    cluster.prepare_replacement(member);
    add_member(cluster, member, &url, false).await;
    cluster.launch(member).await;
}

/// Removes a running member, and replaces it with an empty member that joins as a learner and is then promoted.
pub async fn replace_member(cluster: &mut Cluster, member: usize) {
    let url = cluster.peer_url(member);
    remove_member(cluster, member).await;
    cluster.wait_for_exit(member).await;
    cluster.prepare_replacement(member);
    add_member(cluster, member, &url, true).await;
    cluster.launch(member).await;
    let id = cluster.id(member);
    retry_at_other_members(cluster, member, async |mut client| {
        match client.member_promote(pb::MemberPromoteRequest { id }).await {
            // An earlier request promoted the member, but its response was lost.
            Err(status) if status.message().contains("can only promote a learner member") => {
                if status.message().contains("in sync") { Err(status) } else { Ok(()) }
            }
            result => result.map(drop),
        }
    })
    .await;
}

async fn remove_member(cluster: &Cluster, member: usize) {
    let id = cluster.id(member);
    retry_at_other_members(cluster, member, async |mut client| {
        match client.member_remove(pb::MemberRemoveRequest { id }).await {
            Err(status) if status.message() == "etcdserver: member not found" => Ok(()),
            result => result.map(drop),
        }
    })
    .await;
}

async fn add_member(cluster: &Cluster, member: usize, url: &str, is_learner: bool) {
    retry_at_other_members(cluster, member, async |mut client| {
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner };
        match client.member_add(request).await {
            Err(status) if status.message() == "etcdserver: Peer URLs already exists" => Ok(()),
            result => result.map(drop),
        }
    })
    .await;
}

/// Sends a request alternately to the two members other than `member`, until it succeeds. Either of them may just have
/// lost its leader.
async fn retry_at_other_members(
    cluster: &Cluster,
    member: usize,
    mut request: impl AsyncFnMut(ClusterClient<tonic::transport::Channel>) -> Result<(), Status>,
) {
    let (mut attempt, mut last_error) = (0, None);
    let done = wait_for(async || {
        let other = (member + 1 + attempt % (MEMBERS - 1)) % MEMBERS;
        attempt += 1;
        let result = request(ClusterClient::new(channel(&cluster.urls()[other]))).await;
        result.map_err(|status| last_error = Some(status)).ok()
    });
    let is_done = done.await.is_some();
    assert!(is_done, "no member accepted the change: {last_error:?}");
}
