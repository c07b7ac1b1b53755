//! Compares the cost of random overwrites across a full store, including the compactions that follow them.

use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb as pb;
use serde_json::json;

use crate::figures::figure;
use crate::load::Load;
use crate::options::Options;
use crate::report::{Case, Report, number};
use crate::servers::{Binaries, Cluster};
use crate::store::QUOTA;
use crate::{client, device, usage};

/// The name of a case, and the `physical` field of its compactions.
const CASES: [(&str, bool); 2] = [
    ("scattered overwrites, default compaction", false),
    ("scattered overwrites, physical compaction", true),
];
/// The measured figures and their units.
const FIGURES: [(&str, &str); 3] =
    [("disk writes per put", "KiB"), ("CPU per put", "us"), ("peak data directory size", "MiB")];
/// The share of the keys that is overwritten before each compaction.
const OVERWRITTEN_PERCENT: u64 = 5;
/// An idle server writes less than this in a second.
const IDLE_BYTES: u64 = 256 << 10;
const WRITING_LIMIT: Duration = Duration::from_secs(600);

/// # Errors
/// A server or the load tool fails, or other processes write to the disk.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    for round in 0..options.rounds {
        for (case, is_physical) in CASES.into_iter().filter(|(name, _)| options.wants(name)) {
            for kind in binaries.round_order(round) {
                eprintln!("round {} of {}: {kind:?}, {case}", round + 1, options.rounds);
                device::check_quiet().await?;
                let found = run(binaries.of(kind), options, is_physical).await?;
                for ((name, unit), found) in FIGURES.into_iter().zip(found) {
                    eprintln!("    {name}: {found:.2} {unit}");
                    let result =
                        json!({"once": found, "keys": options.keys, "compactions": options.compactions});
                    Case::named(cases, &format!("{case}, {name}"), unit).add(kind, result);
                }
            }
        }
    }
    Ok(())
}

pub fn method(report: &Report) -> String {
    let Some(first) = report.cases.iter().find_map(|case| case.etcd.first()) else { return String::new() };
    let [keys, compactions] = ["/keys", "/compactions"].map(|pointer| figure(number(first, pointer)));
    format!(
        "One member holds {keys} keys with 256-byte values. Before each of {compactions} compactions, 100 clients overwrite \
         {OVERWRITTEN_PERCENT}% of the keys at random. Kubernetes and `etcdctl compaction` use default compactions, and \
         `--physical` requests a physical one. [Disk writes](README.md#disk-writes) and CPU include the compactions and \
         their background work. The data directory is measured after each compaction."
    )
}

/// Fills a fresh member, then overwrites and compacts repeatedly. Returns the [`FIGURES`] in that order.
async fn run(binary: &str, options: &Options, is_physical: bool) -> Result<[f64; 3], String> {
    let cluster = Cluster::start(binary, 1, &[QUOTA]).await?;
    let member = cluster.first()?;
    let (pid, channel) = (member.running_pid()?, client::channel(&member.endpoint())?);
    let load = |words: &str| {
        let args = format!("{words} --clients 100 --warm-up 0 --keys {}", options.keys);
        Load::new(&cluster, &options.decklog, &Vec::from_iter(args.split(' ')))
            .seconds(3600.0)
            .run_in_background()
    };
    load("fill").await?;
    // Any work that the fill has left for the first compaction must not count.
    let first = client::known_revision(&channel).await?;
    client::compact(&channel, first).await?;
    wait_for_last_write(pid).await?;

    let (bytes_before, cpu_before) = (device::written_bytes()?, usage::cpu_seconds(pid)?);
    let (total, mut peak_mib) = ((options.keys * OVERWRITTEN_PERCENT).div_ceil(100), 0.0_f64);
    for seed in 0..options.compactions {
        load(&format!("put --total {total} --seed {seed}")).await?;
        let revision = client::known_revision(&channel).await?;
        client::send_compaction(&channel, pb::CompactionRequest { revision, physical: is_physical }).await?;
        wait_for_last_write(pid).await?;
        peak_mib = peak_mib.max(usage::directory_mib(&member.settings.data_dir())?);
    }
    let puts = (client::known_revision(&channel).await? - first) as f64;
    let written_kib = (device::written_bytes()? - bytes_before) as f64 / 1024.0;
    Ok([written_kib / puts, (usage::cpu_seconds(pid)? - cpu_before) * 1e6 / puts, peak_mib])
}

/// Waits until the server has stopped writing. Low CPU usage does not prove that: Decklog frees space after it has
/// responded to a compaction, and may need little CPU to do so.
pub async fn wait_for_last_write(pid: u32) -> Result<(), String> {
    let started = Instant::now();
    while started.elapsed() < WRITING_LIMIT {
        let before = usage::dirtied_bytes(pid)?;
        usage::wait_until_idle(pid).await?;
        if usage::dirtied_bytes(pid)? - before < IDLE_BYTES {
            return Ok(());
        }
    }
    Err(format!("the server still writes after {WRITING_LIMIT:?} without clients"))
}
