//! Measures one phase of a run: the results of its requests, and the resource usage of the servers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};
use tokio::sync::mpsc::Receiver;
use tonic::Status;

use super::compactor::{CompactionLog, FinishedCompaction};
use crate::tools::bench::cpu::{self, Usage, UsageCounters};
use crate::tools::bench::report::Tally;

/// The maximum number of latency samples that are taken from their queue at once.
const BATCH: usize = 1024;

/// The result of one finished request or one delivered watch event.
pub struct LatencySample {
    pub request: &'static str,
    /// The number of objects or events in the response.
    pub items: u64,
    pub outcome: Result<Duration, Status>,
}

type Tallies = BTreeMap<&'static str, Tally>;

/// A latency sample counts as a write if its request name starts with one of these words.
const WRITES: [&str; 4] = ["create", "update", "renew", "delete"];
/// The name of the result row that combines all writes outside compactions. If compaction is enabled, each write is
/// also counted either there or in the row for writes during a compaction.
const NORMAL_WRITES: &str = "usual writes";
const WRITES_IN_COMPACTION: &str = "in compaction";

pub struct Phase {
    pub name: &'static str,
    took: Duration,
    tallies: Tallies,
    compactions: Vec<FinishedCompaction>,
    used: Option<Usage>,
    used_by_thread: BTreeMap<String, Usage>,
    /// The resource usage of this tool, which may share CPU cores with the servers.
    used_by_tool: Option<Usage>,
    written_bytes: Option<u64>,
    resident_bytes: Option<u64>,
}

/// Collects latency samples and resource usage until `time` has elapsed or all senders of samples have been dropped.
pub async fn measure(
    name: &'static str,
    pids: &[u32],
    mut samples: Receiver<LatencySample>,
    time: Option<Duration>,
    compactions: Option<&CompactionLog>,
) -> Phase {
    let read =
        || (UsageCounters::read(pids), cpu::written_bytes(pids), UsageCounters::read(&[std::process::id()]));
    let before = read();
    let started = Instant::now();
    let tallies = collect(&mut samples, time, compactions).await;
    let took = started.elapsed();
    let after = read();
    let servers = after.0.as_ref().zip(before.0.as_ref());
    Phase {
        name,
        took,
        tallies,
        compactions: compactions.map(CompactionLog::finished).unwrap_or_default(),
        used: servers.map(|(after, before)| after.since(before)),
        used_by_thread: servers.map(|(after, before)| after.by_thread_since(before)).unwrap_or_default(),
        used_by_tool: after.2.zip(before.2).map(|(after, before)| after.since(&before)),
        written_bytes: after.1.zip(before.1).map(|(after, before)| after - before),
        resident_bytes: cpu::resident_bytes(pids),
    }
}

/// Counts latency samples by request name until `time` has elapsed or all senders of samples have been dropped.
pub async fn collect(
    samples: &mut Receiver<LatencySample>,
    time: Option<Duration>,
    compactions: Option<&CompactionLog>,
) -> Tallies {
    let mut tallies = Tallies::new();
    let mut batch = Vec::with_capacity(BATCH);
    let over = async {
        match time {
            Some(time) => tokio::time::sleep(time).await,
            None => std::future::pending().await,
        }
    };
    tokio::pin!(over);
    loop {
        let received = tokio::select! {
            biased;
            () = &mut over => return tallies,
            received = samples.recv_many(&mut batch, BATCH) => received,
        };
        if received == 0 {
            return tallies;
        }
        let aggregate =
            compactions.map(|log| if log.is_running() { WRITES_IN_COMPACTION } else { NORMAL_WRITES });
        for sample in batch.drain(..) {
            let aggregate = aggregate.filter(|_| WRITES.iter().any(|verb| sample.request.starts_with(verb)));
            for name in std::iter::once(sample.request).chain(aggregate) {
                let tally = tallies.entry(name).or_default();
                tally.events += sample.items;
                match &sample.outcome {
                    Ok(took) => tally.record_success(*took),
                    Err(status) => tally.record_error(status),
                }
            }
        }
    }
}

impl Phase {
    /// Returns the number of successful requests. Watch events are excluded, as are the rows that count writes a second
    /// time (during and outside compactions).
    pub fn operations(&self) -> u64 {
        let requests = self
            .tallies
            .iter()
            .filter(|(request, _)| !["event", NORMAL_WRITES, WRITES_IN_COMPACTION].contains(request));
        requests.map(|(_, tally)| tally.operations).sum()
    }

    fn per_second(&self) -> f64 {
        self.operations() as f64 / self.took.as_secs_f64().max(1e-9)
    }

    pub fn json(&self) -> Value {
        let requests = self.tallies.iter().map(|(request, tally)| {
            let figures = json!({
                "count": tally.operations,
                "items": tally.events,
                "latency_us": {
                    "p50": micros(tally, 50.0), "p99": micros(tally, 99.0), "max": micros(tally, 100.0),
                },
                "errors": tally.errors,
            });
            ((*request).to_owned(), figures)
        });
        let threads = self.used_by_thread.iter().map(|(name, Usage { cpu, context_switches })| {
            (name.clone(), json!({"cpu_seconds": cpu.as_secs_f64(), "context_switches": context_switches}))
        });
        json!({
            "seconds": self.took.as_secs_f64(),
            "operations": self.operations(),
            "operations_per_second": self.per_second(),
            "requests": requests.collect::<Map<_, _>>(),
            "compactions": self.compactions.iter().map(FinishedCompaction::json).collect::<Vec<_>>(),
            "server_cpu_seconds": self.used.map(|used| used.cpu.as_secs_f64()),
            "server_context_switches": self.used.map(|used| used.context_switches),
            "server_threads": threads.collect::<Map<_, _>>(),
            "own_cpu_seconds": self.used_by_tool.map(|used| used.cpu.as_secs_f64()),
            "server_written_bytes": self.written_bytes,
            "server_resident_bytes": self.resident_bytes,
        })
    }

    pub fn text(&self) -> String {
        let seconds = self.took.as_secs_f64();
        let mut text = format!("{}: {seconds:.2} s, {:.0} requests per second", self.name, self.per_second());
        for (request, tally) in &self.tallies {
            let [p50, p99, max] = [50.0, 99.0, 100.0].map(|percentile| micros(tally, percentile));
            let count = tally.operations;
            text +=
                &format!("\n  {request:<14} {count:>9}  p50 {p50:.0} us, p99 {p99:.0} us, max {max:.0} us");
            for (error, count) in &tally.errors {
                text += &format!("\n    error: {count} x {error}");
            }
        }
        for compaction in &self.compactions {
            text += &format!("\n  {}", compaction.text());
        }
        if let Some(used) = self.used {
            let (cpu, switches) = (used.cpu.as_secs_f64(), used.context_switches);
            text += &format!("\n  server: {cpu:.2} s of CPU, {switches} context switches");
        }
        for (bytes, what) in
            [(self.resident_bytes, "resident"), (self.written_bytes, "written to the page cache")]
        {
            if let Some(bytes) = bytes {
                text += &format!(", {:.1} MB {what}", bytes as f64 / 1e6);
            }
        }
        text
    }
}

fn micros(tally: &Tally, percentile: f64) -> f64 {
    tally.latencies.value_at_percentile(percentile) as f64 / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn samples_are_counted_by_request() {
        let (sender, received) = tokio::sync::mpsc::channel(10);
        let sample = |request, outcome| LatencySample { request, items: 2, outcome };
        for sample in [
            sample("get", Ok(Duration::from_millis(3))),
            sample("get", Err(Status::unavailable("gone"))),
            sample("event", Ok(Duration::from_millis(5))),
        ] {
            sender.try_send(sample).expect("there is room");
        }
        drop(sender);
        let phase = measure("steady", &[std::process::id()], received, None, None).await;
        assert_eq!(phase.operations(), 1);
        let json = phase.json();
        assert_eq!(json["requests"]["get"]["items"], 4);
        assert_eq!(json["requests"]["get"]["errors"]["Unavailable: gone"], 1);
        assert_eq!(json["requests"]["event"]["count"], 1);
        if cfg!(not(portable)) {
            assert!(
                json["server_written_bytes"].is_u64() && json["server_resident_bytes"].is_u64(),
                "{json}"
            );
            assert!(json["server_threads"].as_object().is_some_and(|threads| !threads.is_empty()), "{json}");
        }
        assert!(phase.text().contains("error: 1 x Unavailable: gone"), "{}", phase.text());
    }

    #[tokio::test(start_paused = true)]
    async fn a_phase_ends_after_its_duration() {
        let (_sender, received) = tokio::sync::mpsc::channel(1);
        let phase = measure("steady", &[], received, Some(Duration::from_secs(5)), None).await;
        assert_eq!(phase.operations(), 0);
        assert!(phase.json()["server_cpu_seconds"].is_null());
    }
}
