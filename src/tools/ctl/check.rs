//! `check perf` and `check datascale`, with etcdctl's loads and thresholds. All writers share one connection.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures_util::stream::{self, Stream, StreamExt};

use super::failure::{BAD_FEATURE, CtlResult, Exit, FAILED, INVALID_INPUT};
use super::keys::prefix_range;
use super::output::print;
use super::{Context, input};
use crate::net::HttpConnection;
use crate::net::client::EtcdClient;
use crate::tools::help_text::examples;
use crate::tools::scrape::Scrape;
use crate::tools::{go, terminal};
use crate::wire::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};

/// The sizes for `--load`. Each has its names, the number of writers, the writes per second for `perf`, and the number
/// of keys for `datascale`.
const LOADS: [([&str; 2], usize, u32, u64); 4] = [
    (["s", "small"], 50, 150, 10_000),
    (["m", "medium"], 200, 1000, 100_000),
    (["l", "large"], 500, 8000, 1_000_000),
    (["xl", "xLarge"], 1000, 15_000, 3_000_000),
];
const PERF_TIME: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MEMORY_METRIC: &str = "process_resident_memory_bytes";
const MAX_METRICS_BYTES: usize = 64 << 20;

#[derive(Subcommand)]
pub(super) enum CheckVerb {
    /// Check throughput and latency with a one-minute write load.
    #[command(after_help = examples(&["etcdctl check perf --load m"]))]
    Perf {
        /// Prefix for the test keys, which are deleted afterwards.
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
        #[command(flatten)]
        flags: CheckFlags,
    },
    /// Write test keys and report their memory usage on the first endpoint.
    #[command(after_help = examples(&["etcdctl check datascale --load s"]))]
    Datascale {
        /// Prefix for the test keys, which are deleted afterwards.
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
        #[command(flatten)]
        flags: CheckFlags,
    },
}

#[derive(Args)]
pub(super) struct CheckFlags {
    /// Workload size: s, m, l or xl.
    #[arg(long, default_value = "s")]
    load: String,
    /// Compact all history after the test.
    #[arg(long)]
    auto_compact: bool,
    /// Defragment the endpoints after the test.
    #[arg(long)]
    auto_defrag: bool,
}

struct Check {
    client: EtcdClient,
    prefix: String,
    flags: CheckFlags,
    writers: usize,
}

#[derive(Default)]
struct Results {
    /// The latency of each successful write, in seconds.
    seconds: Vec<f64>,
    errors: BTreeMap<String, usize>,
}

impl CheckVerb {
    pub(super) async fn run(self, context: &Context) -> CtlResult {
        let is_perf = matches!(self, Self::Perf { .. });
        let (Self::Perf { prefix, flags } | Self::Datascale { prefix, flags }) = self;
        let load = LOADS.into_iter().find(|(names, ..)| names.contains(&flags.load.as_str()));
        let (_, writers, rate, keys) =
            load.ok_or_else(|| Exit::new(BAD_FEATURE, format!("unknown load option {}", flags.load)))?;
        let client = context.client().await?;
        let (key, range_end) = prefix_range(prefix.clone().into());
        if !client.call(RangeRequest { key, range_end, limit: 1, ..Default::default() }).await?.kvs.is_empty()
        {
            let text = format!(
                "prefix {} has keys. Delete with 'etcdctl del --prefix {prefix}' first",
                go::quote(&prefix)
            );
            return Err(Exit::new(INVALID_INPUT, text));
        }
        let check = Check { client: client.with_timeout(Some(REQUEST_TIMEOUT)), prefix, flags, writers };
        if is_perf { check.perf(rate).await } else { check.datascale(keys).await }
    }
}

impl Check {
    async fn perf(&self, rate: u32) -> CtlResult {
        let (start, bar) = (Instant::now(), terminal::progress(PERF_TIME.as_secs(), "{pos}/{len} s"));
        let ticks = stream::iter(0..)
            .then(|tick| tokio::time::sleep_until((start + Duration::from_secs(tick) / rate).into()));
        let ticks = ticks
            .take_until(tokio::time::sleep(PERF_TIME))
            .inspect(|()| bar.set_position(start.elapsed().as_secs()));
        let results = self.write(ticks, 256, 1024).await?;
        let count = results.seconds.len() as f64;
        let throughput = count / start.elapsed().as_secs_f64();
        drop(bar);
        self.clean_up().await?;
        let slowest = results.seconds.iter().copied().fold(0.0, f64::max);
        let mean = results.seconds.iter().sum::<f64>() / count.max(1.0);
        let deviation =
            (results.seconds.iter().map(|one| (one - mean).powi(2)).sum::<f64>() / count.max(1.0)).sqrt();
        let (mut text, mut passes) = (results.error_lines(), results.errors.is_empty());
        let writes = format!("{} writes/s", throughput.ceil());
        for (is_good, good, bad, value) in [
            (throughput > 0.9 * f64::from(rate), "Throughput is", "FAIL: Throughput too low:", writes),
            (
                slowest <= 0.5,
                "Slowest request took",
                "Slowest request took too long:",
                format!("{slowest:.6}s"),
            ),
            (deviation <= 0.1, "Stddev is", "Stddev too high:", format!("{deviation:.6}s")),
        ] {
            text += &if is_good { format!("PASS: {good} {value}\n") } else { format!("{bad} {value}\n") };
            passes &= is_good;
        }
        if passes { print(text + "PASS\n") } else { Err(failed(text + "FAIL\n")) }
    }

    async fn datascale(&self, keys: u64) -> CtlResult {
        let before = self.resident_bytes("before").await?;
        print(format!(
            "Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, {} concurrent clients].\n",
            self.writers
        ))?;
        let bar = terminal::progress(keys, "{pos}/{len} keys");
        let results = self.write(stream::iter(0..keys).map(|_| bar.inc(1)), 512, 512).await?;
        let is_complete = bar.position() == keys;
        drop(bar);
        let after = self.resident_bytes("after").await;
        self.clean_up().await?;
        if !results.errors.is_empty() {
            return Err(failed(results.error_lines()));
        }
        if !is_complete {
            return Err(Exit::new(FAILED, "context canceled"));
        }
        print(format!(
            "PASS: Approximate system memory used : {:.2} MB.\n",
            (after? - before) / f64::from(1 << 20)
        ))
    }

    /// Writes one random key for each item of `ticks`. SIGINT or SIGTERM only stops the writes, so that the caller can
    /// still delete the keys.
    async fn write(
        &self,
        ticks: impl Stream<Item = ()>,
        key_bytes: usize,
        value_bytes: usize,
    ) -> CtlResult<Results> {
        let value = Bytes::from(vec![0; value_bytes]);
        let put = async |()| {
            let key = format!("{}{:0key_bytes$x}", self.prefix, rand::random::<u64>()).into();
            let start = Instant::now();
            let done =
                self.client.call(PutRequest { key, value: value.clone(), ..PutRequest::default() }).await;
            done.map(|_| start.elapsed().as_secs_f64())
        };
        let mut puts =
            std::pin::pin!(ticks.take_until(input::stop_signal()?).map(put).buffer_unordered(self.writers));
        let mut results = Results::default();
        while let Some(done) = puts.next().await {
            match done {
                Ok(seconds) => results.seconds.push(seconds),
                Err(error) => *results.errors.entry(error.to_string()).or_default() += 1,
            }
        }
        Ok(results)
    }

    async fn clean_up(&self) -> CtlResult {
        let (key, range_end) = prefix_range(self.prefix.clone().into());
        let deleted = self.client.call(DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
        if self.flags.auto_compact {
            let revision = deleted.header.unwrap_or_default().revision;
            print(format!("Compacting with revision {revision}\n"))?;
            self.client.call(CompactionRequest { revision, physical: true }).await?;
            print(format!("Compacted with revision {revision}\n"))?;
        }
        for endpoint in self.client.endpoints().iter().filter(|_| self.flags.auto_defrag) {
            print(format!("Defragmenting {}\n", go::quote(endpoint)))?;
            self.client.for_endpoint(endpoint)?.call(DefragmentRequest {}).await?;
            print(format!("Defragmented {}\n", go::quote(endpoint)))?;
        }
        Ok(())
    }

    /// Reads the resident memory of the first endpoint, in bytes, from its `/metrics`.
    async fn resident_bytes(&self, when: &str) -> CtlResult<f64> {
        let options = &self.client.settings().channel;
        let target = options.target(&self.client.endpoints()[0])?;
        let get = async {
            HttpConnection::open(&target, options.tls()).await?.get("/metrics", MAX_METRICS_BYTES).await
        };
        let metrics =
            tokio::time::timeout(REQUEST_TIMEOUT, get).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let unreadable = format!("FAIL: Could not read {MEMORY_METRIC} {when} the put operations.\n");
        let metrics = metrics.map_err(|error| failed(format!("fetch error: {error}\n{unreadable}")))?;
        Scrape::new(&String::from_utf8_lossy(metrics.body()))
            .sum(MEMORY_METRIC)
            .ok_or_else(|| failed(unreadable))
    }
}

impl Results {
    fn error_lines(&self) -> String {
        let lines: String =
            self.errors.iter().map(|(error, count)| format!("FAIL: ERROR({error}) -> {count}\n")).collect();
        if lines.is_empty() { lines } else { format!("FAIL: too many errors\n{lines}") }
    }
}

/// Prints the result of a failed `check` command, and returns an exit with code 1, even if standard output is closed.
fn failed(verdict: String) -> Exit {
    print(verdict).err().unwrap_or(Exit::quiet(FAILED)).with_code(FAILED)
}
