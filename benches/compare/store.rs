//! Compares memory, disk space, restart and overwrites of one member with a full store, and of one of etcd.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::client;
use crate::load::{Load, cpu_per_operation};
use crate::options::Options;
use crate::report::Case;
use crate::servers::{Cluster, Member, Programs, round_order};
use crate::usage;

/// More than the bench ever writes.
pub const QUOTA: &str = "--quota-backend-bytes=17179869184";

/// The measured figures and their units.
const CASES: [(&str, &str); 10] = [
    ("resident memory after loading", "MiB"),
    ("peak resident memory while loading", "MiB"),
    ("data directory size", "MiB"),
    ("CPU per put while loading", "us"),
    ("CPU time of a restart", "ms"),
    ("restart time", "ms"),
    ("peak resident memory while ten clients list all keys", "MiB"),
    ("CPU per random 500-key page", "us"),
    ("CPU per random 500-key page at an older revision", "us"),
    ("scattered overwrites, disk writes per put (overcounted)", "KiB"),
];
/// Reads random pages in sequence.
const PAGES: [&str; 7] = ["range-many", "--limit", "500", "--clients", "1", "--connections", "1"];
/// Ten readers, each with its own connection.
const READERS: [&str; 9] =
    ["range-many", "--clients", "10", "--connections", "10", "--total", "10", "--warm-up", "0"];
const READING_SECONDS: f64 = 300.0;
/// An idle server writes less than this in a second.
const IDLE_BYTES: u64 = 256 << 10;
const WRITING_LIMIT: Duration = Duration::from_secs(600);
const COMPACTIONS: u64 = 4;
/// One key in this many is overwritten before each compaction.
const KEYS_PER_OVERWRITE: u64 = 20;

/// # Errors
/// A server or the load tool fails.
pub async fn measure(programs: &Programs, options: &Options) -> Result<Vec<Case>, String> {
    let mut cases = CASES.map(|(name, unit)| Case::once(name, unit));
    for round in 0..options.rounds {
        for kind in round_order(round) {
            eprintln!("round {} of {}: {kind:?} with {} keys", round + 1, options.rounds, options.keys);
            let mut cluster = Cluster::start(programs.of(kind), 1, &[QUOTA]).await?;
            let last = options.keys.to_string();
            let keys = ["--keys", &last];
            let found = measure_full(&mut cluster, &programs.decklog, &keys).await?;
            usage::reset_peak_memory(cluster.first()?.running()?)?;
            Load::new(&cluster, &programs.decklog, &[&READERS, &keys[..]].concat())
                .seconds(READING_SECONDS)
                .run()?;
            let (_, highest) = usage::memory_mib(cluster.first()?.running()?)?;
            let page = |args: &[&str]| {
                let args = [&PAGES, &keys[..], args].concat();
                let load = Load::new(&cluster, &programs.decklog, &args).seconds(options.seconds);
                load.run().and_then(|result| cpu_per_operation(&result))
            };
            // Each key has its own revision, so the number of keys is a revision near the end of the load.
            let pages = [page(&[])?, page(&["--revision", &last])?];
            let written = overwrite(&cluster, &programs.decklog, options.keys).await?;
            let found = found.into_iter().chain([highest]).chain(pages).chain([written]);
            for (case, found) in cases.iter_mut().zip(found) {
                case.add(kind, json!({"once": found}));
            }
        }
    }
    Ok(cases.into())
}

/// Fills the only member and restarts it. Returns the figures of the first six [`CASES`] in that order.
pub async fn measure_full(cluster: &mut Cluster, tool: &str, fill: &[&str]) -> Result<[f64; 6], String> {
    let args = [&["fill", "--clients", "100"], fill].concat();
    let load = Load::new(cluster, tool, &args).run()?;
    let per_put = cpu_per_operation(&load)?;
    let member = cluster.members.first_mut().ok_or("no member")?;
    let pid = member.running()?;
    usage::wait_until_idle(pid).await?;
    let (resident, highest) = usage::memory_mib(pid)?;
    let folder = usage::directory_mib(&member.settings.data_dir())?;
    let (cpu, time) = restart(member).await?;
    Ok([resident, highest, folder, per_put, cpu * 1e3, time.as_secs_f64() * 1e3])
}

/// Overwrites random keys and compacts, several times. Returns the KiB that the server has written for each put.
async fn overwrite(cluster: &Cluster, tool: &str, keys: u64) -> Result<f64, String> {
    let (pid, channel) = (cluster.first()?.running()?, client::channel(&cluster.first()?.endpoint())?);
    wait_for_last_write(pid).await?;
    let (before, first) = (usage::written_bytes(pid)?, client::known_revision(&channel).await?);
    for seed in 0..COMPACTIONS {
        let total = keys.div_ceil(KEYS_PER_OVERWRITE);
        let args = format!("put --clients 100 --warm-up 0 --keys {keys} --total {total} --seed {seed}");
        Load::new(cluster, tool, &Vec::from_iter(args.split(' '))).seconds(3600.0).run()?;
        client::compact(&channel, client::known_revision(&channel).await?).await?;
        wait_for_last_write(pid).await?;
    }
    let puts = client::known_revision(&channel).await? - first;
    Ok((usage::written_bytes(pid)? - before) as f64 / 1024.0 / puts as f64)
}

/// Waits until the server has stopped writing. Idle cores do not prove that: Decklog frees space after it has answered a
/// compaction, and may take little CPU for it.
async fn wait_for_last_write(pid: u32) -> Result<(), String> {
    let began = Instant::now();
    while began.elapsed() < WRITING_LIMIT {
        let before = usage::written_bytes(pid)?;
        usage::wait_until_idle(pid).await?;
        if usage::written_bytes(pid)? - before < IDLE_BYTES {
            return Ok(());
        }
    }
    Err(format!("the server still writes after {WRITING_LIMIT:?} without clients"))
}

/// Restarts a member. Returns the CPU seconds and the time until its first linearizable read.
async fn restart(member: &mut Member) -> Result<(f64, Duration), String> {
    member.terminate().await?;
    let began = Instant::now();
    member.launch();
    client::first_read(member).await?;
    let took = began.elapsed();
    Ok((usage::cpu_seconds(member.running()?)?, took))
}
