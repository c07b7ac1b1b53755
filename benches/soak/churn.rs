//! Checks that three members leak nothing under each kind of churn. Each kind runs in 20 steps. After each step, the
//! clients pause, the clock advances ten minutes before and after a compaction, and each member's resource usage
//! (`Level`) is sampled.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use decklog::internal::net::Dialer;
use futures_util::future::join_all;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::chart::Curves;
use crate::level::{Level, MIB};
use crate::members::Members;
use crate::operations::{Client, Kind, watch_rare_keys};
use crate::{POLL_INTERVAL, setting};

const STEPS: u64 = 20;
/// The number of steps of each kind that run before the reference sample. They fill the caches and the backup's
/// retention window.
const WARM_UP_STEPS: u64 = 2;
/// The number of long-lived clients. Each step also creates this many short-lived clients.
const CLIENTS: u64 = 120;
/// How far the clock advances around a compaction: longer than an unused auth token or cached block lives.
const PAUSE_SECONDS: u64 = 600;
/// The number of backup files rises and falls with each full backup. These pauses cover twice the backup's retention.
const SETTLING_PAUSES: u64 = 12;
/// Growth is measured between the means of this many steps at the beginning and at the end.
const COMPARED_STEPS: usize = 5;

struct Churn {
    members: Members,
    long_lived: Vec<Client>,
    operations: u64,
    /// The number of the next operation. Numbers are never reused, so every key is new.
    next_number: u64,
}

#[tokio::test]
async fn members_leak_nothing_under_churn() {
    let members = Members::start(3, &["--backup-keep=1h", "--election-timeout=3000"]).await;
    let (events, mut watchers) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
    for channel in members.all().map(|member| members.connect(member)) {
        let events = events.clone();
        watchers.spawn(async move {
            loop {
                println!("a lasting watch has ended: {:?}", watch_rare_keys(channel.clone(), &events).await);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }
    let mut churn = Churn::new(members);
    let (mut curves, mut leaks) = (Curves::default(), Vec::new());
    let wanted = std::env::var("DECKLOG_SOAK_KIND").ok();
    let kinds: Vec<_> =
        Kind::ALL.into_iter().filter(|kind| wanted.iter().all(|name| *name == kind.name())).collect();
    assert!(!kinds.is_empty(), "there is no kind {wanted:?}");
    curves.start_phase("warm-up");
    curves.add(churn.levels());
    for kind in kinds.repeat(WARM_UP_STEPS as usize) {
        curves.add(churn.step(kind).await);
    }
    let first = churn.levels();
    for kind in kinds {
        let (name, count, start) = (kind.name(), kind.count_for(churn.operations), Instant::now());
        curves.start_phase(&name);
        let mut levels = Vec::new();
        for _ in 0..STEPS {
            levels.push(churn.step(kind).await);
        }
        let between = count / STEPS * (STEPS - COMPARED_STEPS as u64);
        let kept: Vec<_> = churn.members.all().map(|member| growth(&levels, member)).collect();
        let each: Vec<_> =
            kept.iter().map(|bytes| format!("{:.1}", *bytes as f64 / between as f64)).collect();
        let line = format!("{count} {name}: the members keep {} bytes for each", each.join(", "));
        println!("{line}; {} s", start.elapsed().as_secs());
        for member in churn.members.all() {
            println!(
                "  MiB of member {member}: {:?}",
                Vec::from_iter(levels.iter().map(|step| step[member].memory / MIB))
            );
        }
        levels.into_iter().for_each(|levels| curves.add(levels));
        curves.draw("churn");
        leaks.extend(kept.iter().any(|bytes| *bytes > max_growth(kind).cast_signed()).then_some(line));
    }
    assert!(leaks.is_empty(), "{leaks:#?}");
    let min_events = (Kind::Keys.count_for(churn.operations) + Kind::Leases.count_for(churn.operations)) / 8;
    assert!(
        wanted.is_some() || events.load(Ordering::Relaxed) > min_events,
        "the watchers got only {events:?} events"
    );
    watchers.shutdown().await;
    churn.long_lived.clear();
    let members = &churn.members;
    for member in members.all() {
        let last = settled_level(members, member, first[member]).await;
        println!("member {member}, first: {}\nmember {member}, last:  {last}", first[member]);
    }
    assert!(
        some_member_never_led(members).await,
        "each member has led, and a leader may free what a follower keeps"
    );
}

/// Waits until an idle member's usage is near `first`, and panics after `SETTLING_PAUSES`.
async fn settled_level(members: &Members, member: usize, first: Level) -> Level {
    let mut pauses = 0;
    loop {
        members.pass_time(PAUSE_SECONDS).await;
        pauses += 1;
        let level = members.level(member);
        match level.check_near(first) {
            Ok(()) => return level,
            Err(error) => assert!(pauses < SETTLING_PAUSES, "member {member}: {error}"),
        }
    }
}

async fn some_member_never_led(members: &Members) -> bool {
    for member in members.all() {
        let id = members.status(member).await.header.expect("a header").member_id;
        let as_leader = |line: &str| line.contains("elected leader") && line.contains(&format!("{id:x}"));
        if !members.log(member).lines().any(as_leader) {
            return true;
        }
    }
    false
}

impl Churn {
    /// Creates the long-lived half of the clients, which keep their connections and streams through all steps, as
    /// kube-apiserver does.
    fn new(members: Members) -> Self {
        let long_lived = clients(&members, Client::long_lived);
        Self {
            members,
            long_lived,
            operations: setting("DECKLOG_SOAK_OPERATIONS", 1_000_000),
            next_number: 0,
        }
    }

    async fn step(&mut self, kind: Kind) -> Vec<Level> {
        let (members, count) = (&self.members, kind.count_for(self.operations) / STEPS);
        let mut short_lived = clients(members, Client::short_lived);
        let all = self.long_lived.iter_mut().chain(&mut short_lived).zip(0..);
        let runs = all.map(|(client, index): (&mut Client, u64)| {
            let [from, to] = [index, index + 1].map(|index| self.next_number + count * index / (2 * CLIENTS));
            client.run(kind, from..to)
        });
        join_all(runs).await;
        drop(short_lived);
        self.next_number += count;
        members.pass_time(PAUSE_SECONDS).await;
        members.compact().await;
        members.pass_time(PAUSE_SECONDS).await;
        self.levels()
    }

    fn levels(&self) -> Vec<Level> {
        self.members.all().map(|member| self.members.level(member)).collect()
    }
}

/// Returns the allowed memory growth for one kind of churn. Resident memory includes pages that the allocator uses only
/// in part, so some growth is normal. For leases and watchers, the limit is under 6 bytes each, so a leaked ID exceeds
/// it. A step of key churn builds and frees a large index, which leaves up to 10 MiB more of partly used pages. The
/// limit for keys is 22 bytes each, which is still less than one leaked key.
fn max_growth(kind: Kind) -> u64 {
    match kind {
        Kind::Keys => 16 * MIB,
        Kind::Leases => 8 * MIB,
        Kind::Watches | Kind::Logins | Kind::Connections => 4 * MIB,
    }
}

/// The bytes by which the memory of a member has grown from the first steps to the last.
fn growth(levels: &[Vec<Level>], member: usize) -> i64 {
    // The daily verification of the store's rows briefly takes 20 MiB, so ignore the highest sample.
    let mean = |steps: &[Vec<Level>]| {
        let memory = steps.iter().map(|step| step[member].memory);
        (memory.clone().sum::<u64>() - memory.max().unwrap_or(0)) / (steps.len() as u64 - 1)
    };
    let (first, last) = (&levels[..COMPARED_STEPS], &levels[levels.len() - COMPARED_STEPS..]);
    mean(last).cast_signed() - mean(first).cast_signed()
}

/// Creates `CLIENTS` clients, spread over the members. The clients of one member share a connection.
fn clients(members: &Members, new: fn(Channel, Dialer) -> Client) -> Vec<Client> {
    let channels: Vec<_> = members.all().map(|member| members.connect(member)).collect();
    let of = |member: usize| new(channels[member].clone(), members.dialer(member));
    members.all().cycle().take(CLIENTS as usize).map(of).collect()
}
