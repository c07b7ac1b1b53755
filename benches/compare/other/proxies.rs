//! Compares `decklog grpc-proxy` and `decklog gateway` with those of etcd, in front of members of Decklog. Each case
//! gets a new proxy. benches/results/proxies.md describes the cases.

use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::sleep;

use super::put_keys;
use crate::client;
use crate::figures::describe;
use crate::load::{Load, output_of};
use crate::options::Options;
use crate::proxy::Proxy;
use crate::report::{CPU, RATE, number};
use crate::servers::{Cluster, etcd_version};

const MEMORY: &str = "/server_resident_bytes";
const WATCHERS: &str = "watch-fanout --clients 1000 --streams 10";
/// The only case that measures the member. All other cases measure the proxy.
const MEMBER_CPU_CASE: &str = "1,000 watchers on one key: member CPU per event (µs)";
/// The name, the JSON pointer to the figure, and the arguments of `decklog bench`.
const COSTS: [(&str, &str, &str); 8] = [
    ("CPU per put, 1 client (µs)", CPU, "put --clients 1 --connections 1"),
    ("CPU per put, 100 clients (µs)", CPU, "put"),
    ("CPU per get, 1 client (µs)", CPU, "range --clients 1 --connections 1"),
    ("CPU per get, 100 clients (µs)", CPU, "range"),
    ("CPU per serializable get, which etcd caches (µs)", CPU, "range --serializable"),
    ("memory with 1,000 busy connections (MB)", MEMORY, "range --clients 1000 --connections 1000"),
    ("1,000 watchers on one key: CPU per event (µs)", CPU, WATCHERS),
    (MEMBER_CPU_CASE, CPU, WATCHERS),
];
/// The load of clients that stay connected while a member hangs. With fewer client tasks, those on healthy connections
/// would take over the puts of the blocked ones. With more, the tasks would finish too late.
const CONNECTED: &str = "put --connections 6 --clients 240 --rate 30 --command-timeout 1s";
const PUTS_PER_SECOND: f64 = 30.0;
const NEW_CLIENTS: usize = 9;

pub async fn measure(options: &Options) -> Result<(), String> {
    let (etcd, maximum) = (options.etcd()?, getrlimit(Resource::Nofile).maximum);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).map_err(|error| error.to_string())?;
    costs(&etcd, options).await?;
    hanging_member(&etcd, &options.decklog).await
}

async fn costs(etcd: &str, options: &Options) -> Result<(), String> {
    let cluster = Cluster::start(&options.decklog, 1, &[]).await?;
    put_keys(&cluster, options, "fill --keys 1000")?;
    println!(
        "| `grpc-proxy` | Decklog | etcd {} | Decklog vs. etcd |\n| --- | --- | --- | --- |",
        etcd_version(etcd)?
    );
    for (name, pointer, args) in COSTS {
        let cost = async |binary: &str| {
            let proxy = Proxy::start(binary, "grpc-proxy", &cluster).await?;
            let pid =
                if name == MEMBER_CPU_CASE { cluster.first()?.running_pid()? } else { proxy.process.id() };
            let load = proxy.load(&options.decklog, &format!("{args} --keys 1000"), &[pid]);
            let result = load.seconds(options.seconds).run();
            let figure = number(&result.map_err(|error| format!("through {binary}: {error}"))?, pointer);
            Ok::<_, String>(if pointer == MEMORY { figure / 1e6 } else { figure })
        };
        let (etcd_cost, decklog_cost) = (cost(etcd).await?, cost(&options.decklog).await?);
        println!(
            "| {name} | {decklog_cost:.2} | {etcd_cost:.2} | **{}** |",
            describe(decklog_cost / etcd_cost, pointer)
        );
    }
    Ok(())
}

/// Measures clients of each proxy while one of three members hangs. A follower is frozen at second 9. The early clients
/// are measured from then on, and the late clients from second 43.
async fn hanging_member(etcd: &str, tool: &str) -> Result<(), String> {
    let cluster = Cluster::start(tool, 3, &[]).await?;
    let follower = &cluster.members[if client::leader(&cluster.endpoints()).await? == 2 { 1 } else { 2 }];
    let (mut names, mut proxies) = (Vec::new(), Vec::new());
    for (name, binary) in [("etcd", etcd), ("decklog", tool)] {
        for command in ["grpc-proxy", "gateway"] {
            names.push(format!("{name} {command}"));
            proxies.push(Proxy::start(binary, command, &cluster).await?);
        }
    }
    // The early and the late clients connect at different times, so that each group is spread evenly over the members.
    let connected = async |delay, times| {
        sleep(Duration::from_secs(delay)).await;
        try_join_all(proxies.iter().map(|proxy| proxy.failed_percent(tool, times))).await
    };
    let new = async {
        sleep(Duration::from_secs(9)).await;
        follower.signal("STOP")?;
        try_join_all(proxies.iter().map(|proxy| proxy.new_clients(tool))).await
    };
    let (late, early, new) = tokio::try_join!(
        connected(0, "--warm-up 43 --seconds 10"),
        connected(4, "--warm-up 5 --seconds 30"),
        new
    )?;
    println!(
        "\n| one of three members hangs | failed puts in the first 30 s | afterwards | failed new clients | \
         slowest other new client |\n| --- | --- | --- | --- | --- |"
    );
    for (index, name) in names.iter().enumerate() {
        println!("| `{name}` | {} % | {} % | {} |", early[index], late[index], new[index]);
    }
    Ok(())
}

impl Proxy {
    fn load(&self, tool: &str, args: &str, pids: &[u32]) -> Load {
        Load::of(tool, &Vec::from_iter(args.split(' ')), std::slice::from_ref(&self.address), pids)
    }

    /// Returns the percentage of failed puts, rounded to a multiple of 5. It is derived from the rate of successful
    /// puts, because the load tool's error count includes the warm-up.
    async fn failed_percent(&self, tool: &str, times: &str) -> Result<u32, String> {
        let load = self.load(tool, &format!("{CONNECTED} {times}"), &[]).allowing_errors();
        let failed = 1.0 - number(&load.run_in_background().await?, RATE) / PUTS_PER_SECOND;
        Ok(5 * (20.0 * failed).round() as u32)
    }

    /// Runs new clients one after another. Returns two table cells: how many clients failed, and the time of the
    /// slowest successful one.
    async fn new_clients(&self, tool: &str) -> Result<String, String> {
        let mut put = Command::new(tool);
        put.args([
            "ctl",
            "put",
            "a",
            "b",
            "--dial-timeout=5s",
            "--command-timeout=5s",
            "--endpoints",
            &self.address,
        ]);
        let times = tokio::task::spawn_blocking(move || {
            let time = |_| {
                let started = Instant::now();
                output_of(&mut put).ok().map(|_| started.elapsed().as_millis())
            };
            Vec::from_iter((0..NEW_CLIENTS).filter_map(time))
        });
        let times = times.await.map_err(|error| error.to_string())?;
        let slowest = times.iter().max().unwrap_or(&0);
        Ok(format!("{} of {NEW_CLIENTS} | {slowest} ms", NEW_CLIENTS - times.len()))
    }
}
