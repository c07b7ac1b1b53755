//! Compares the memory, disk space and restart time of a single Decklog or etcd member with a full store.

use std::time::{Duration, Instant};

use decklog::internal::wire::etcdserverpb::RangeRequest;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use futures_util::future::try_join_all;
use serde_json::json;

use crate::client;
use crate::load::{Load, cpu_per_operation};
use crate::options::Options;
use crate::report::Case;
use crate::servers::{Binaries, Cluster, Member};
use crate::usage;

/// A backend quota of 16 GiB, which is more than any benchmark writes.
pub const QUOTA: &str = "--quota-backend-bytes=17179869184";

/// The measured figures and their units.
const CASES: [(&str, &str); 9] = [
    ("resident memory after loading", "MiB"),
    ("peak resident memory while loading", "MiB"),
    ("data directory size", "MiB"),
    ("CPU per put while loading", "us"),
    ("CPU time of a restart", "ms"),
    ("restart time", "ms"),
    ("peak resident memory while ten clients list all keys", "MiB"),
    ("CPU per random 500-key page", "us"),
    ("CPU per random 500-key page at an older revision", "us"),
];
/// The `decklog bench` arguments for reading random pages, one at a time.
const PAGES: [&str; 7] = ["range-many", "--limit", "500", "--clients", "1", "--connections", "1"];
const READERS: usize = 10;
const READING_LIMIT: Duration = Duration::from_secs(300);

/// Each reader lists the whole store once, over its own connection.
async fn list_all_keys(member: &Member, keys: u64) -> Result<(), String> {
    let list = async |_reader| {
        let mut kv =
            KvClient::new(client::channel(&member.endpoint())?).max_decoding_message_size(usize::MAX);
        let request = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let response = kv.range(request).await.map_err(|status| format!("listing all keys: {status}"))?;
        match response.get_ref().kvs.len() as u64 {
            listed if listed == keys => Ok(()),
            listed => Err(format!("a list returned {listed} of {keys} keys")),
        }
    };
    let lists = tokio::time::timeout(READING_LIMIT, try_join_all((0..READERS).map(list))).await;
    lists.map_err(|error| format!("listing all keys: {error}"))?.map(drop)
}

/// # Errors
/// A server or the load tool fails.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    *cases = CASES.map(|(name, unit)| Case::once(name, unit)).into();
    for round in 0..options.rounds {
        for kind in binaries.round_order(round) {
            eprintln!("round {} of {}: {kind:?} with {} keys", round + 1, options.rounds, options.keys);
            let mut cluster = Cluster::start(binaries.of(kind), 1, &[QUOTA]).await?;
            let last = options.keys.to_string();
            let keys = ["--keys", &last];
            let found = measure_full(&mut cluster, &binaries.decklog, &keys).await?;
            let pid = cluster.first()?.running_pid()?;
            usage::wait_until_idle(pid).await?;
            let page = |args: &[&str]| {
                let args = [&PAGES, &keys[..], args].concat();
                let load = Load::new(&cluster, &binaries.decklog, &args).seconds(options.seconds);
                load.run().and_then(|result| cpu_per_operation(&result))
            };
            // Each key has its own revision, so the number of keys is a revision near the end of the load.
            let pages = [page(&[])?, page(&["--revision", &last])?];
            // The lists come last, so that their garbage collection does not count as CPU for pages.
            usage::reset_peak_memory(pid)?;
            list_all_keys(cluster.first()?, options.keys).await?;
            let (_, highest) = usage::memory_mib(pid)?;
            let found = found.into_iter().chain([highest]).chain(pages);
            for (case, found) in cases.iter_mut().zip(found) {
                case.add(kind, json!({"once": found}));
            }
        }
    }
    Ok(())
}

/// Fills the only member and restarts it. Returns the figures of the first six [`CASES`] in that order.
pub async fn measure_full(cluster: &mut Cluster, tool: &str, fill: &[&str]) -> Result<[f64; 6], String> {
    let args = [&["fill", "--clients", "100"], fill].concat();
    let load = Load::new(cluster, tool, &args).run()?;
    let per_put = cpu_per_operation(&load)?;
    let member = cluster.members.first_mut().ok_or("no member")?;
    let pid = member.running_pid()?;
    usage::wait_until_idle(pid).await?;
    let (resident, highest) = usage::memory_mib(pid)?;
    let dir_mib = usage::directory_mib(&member.settings.data_dir())?;
    let (cpu, time) = restart(member).await?;
    Ok([resident, highest, dir_mib, per_put, cpu * 1e3, time.as_secs_f64() * 1e3])
}

/// Restarts a member. Returns the CPU seconds and the time until its first linearizable read.
async fn restart(member: &mut Member) -> Result<(f64, Duration), String> {
    member.terminate().await?;
    let started = Instant::now();
    member.launch();
    client::wait_for_first_read(member).await?;
    let took = started.elapsed();
    Ok((usage::cpu_seconds(member.running_pid()?)?, took))
}
