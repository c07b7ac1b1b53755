//! Runs one operation sequence on both servers, step by step, and stops at the first difference.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use tonic::Status;

use crate::compat::compare::Comparison;
use crate::compat::response::StepResponse;
use crate::compat::sequences::Step;
use crate::compat::side::Side;
use crate::compat::watching::first_difference;
use crate::support::server::Server;

/// How long to wait for a crashed server to exit.
const EXIT_DEADLINE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Two servers that get the same requests.
pub struct ServerPair {
    pub etcd: Side,
    pub decklog: Side,
    pub comparison: Comparison,
    /// The number of responses of each kind, which shows how much of the API the sequences cover.
    pub response_counts: BTreeMap<String, usize>,
}

/// The last log lines of the servers that have ended.
#[derive(Default)]
pub struct Exits {
    etcd: Vec<String>,
    decklog: Vec<String>,
}

impl Exits {
    /// Whether only etcd has ended, with this text in its log.
    pub fn has_only_etcd_crash(&self, text: &str) -> bool {
        self.decklog.is_empty() && self.etcd.iter().any(|exit| exit.contains(text))
    }
}

impl fmt::Display for Exits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines =
            |name, exits: &Vec<String>| exits.iter().map(|exit| format!("\n{name} ended: {exit}")).collect();
        let all: [String; 2] = [lines("etcd", &self.etcd), lines("decklog", &self.decklog)];
        f.write_str(&all.concat())
    }
}

/// The first pair of responses in which the servers differ.
#[derive(Debug)]
pub struct Difference {
    /// The index of the step, or the number of steps when the difference came after the last one.
    pub step: usize,
    pub etcd: String,
    pub decklog: String,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at step {}\n  etcd:    {}\n  decklog: {}", self.step, self.etcd, self.decklog)
    }
}

impl ServerPair {
    /// # Errors
    /// The first difference. The servers cannot be compared after it.
    pub async fn run(&mut self, sequence: &[Step]) -> Result<(), Difference> {
        self.start_sequence(0).await?;
        for (index, step) in sequence.iter().enumerate() {
            self.run_step(step).await.map_err(|[etcd, decklog]| Difference { step: index, etcd, decklog })?;
        }
        let cleaned = tokio::join!(self.etcd.clean_up(), self.decklog.clean_up());
        both_succeeded(sequence.len(), cleaned)?;
        self.start_sequence(sequence.len()).await
    }

    /// Prepares two new servers for running operation sequences.
    ///
    /// # Errors
    /// A server refuses the preparation.
    pub async fn prepare(&mut self) -> Result<(), Status> {
        tokio::try_join!(self.etcd.compact_first(), self.decklog.compact_first()).map(drop)
    }

    /// Waits until a server exits or the deadline passes. Returns the last log lines of the servers that have exited.
    pub async fn exits(&mut self) -> Exits {
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        let deadline = Instant::now() + EXIT_DEADLINE;
        loop {
            poll.tick().await;
            let [etcd, decklog] = [&mut self.etcd, &mut self.decklog]
                .map(|side| side.servers().filter_map(Server::exit_report).collect::<Vec<_>>());
            if !etcd.is_empty() || !decklog.is_empty() || Instant::now() > deadline {
                return Exits { etcd, decklog };
            }
        }
    }

    /// Resets both sides for a new operation sequence, and checks that they are at the same revision.
    async fn start_sequence(&mut self, step: usize) -> Result<(), Difference> {
        let started = tokio::join!(self.etcd.start_sequence(), self.decklog.start_sequence());
        both_succeeded(step, started)?;
        let [etcd, decklog] = [&self.etcd, &self.decklog].map(|side| side.resolver.start_revision);
        if etcd == decklog {
            return Ok(());
        }
        Err(Difference { step, etcd: format!("revision {etcd}"), decklog: format!("revision {decklog}") })
    }

    async fn run_step(&mut self, step: &Step) -> Result<(), [String; 2]> {
        if !matches!(step, Step::WatchCreate(_) | Step::WatchCancel { .. } | Step::WatchProgress { .. }) {
            let (mut etcd, mut decklog) = tokio::join!(self.etcd.call(step), self.decklog.call(step));
            if self.decklog.is_cluster() {
                etcd.sort_leases();
                decklog.sort_leases();
            }
            *self.response_counts.entry(etcd.kind()).or_default() += 1;
            self.compare(step, etcd, decklog)?;
        }
        let (etcd, decklog) = tokio::join!(self.etcd.watch(step), self.decklog.watch(step));
        match (&etcd, &decklog) {
            (Ok(etcd), Ok(decklog)) => first_difference(etcd, decklog).map_or(Ok(()), Err),
            _ => Err([format!("{etcd:?}"), format!("{decklog:?}")]),
        }
    }

    fn compare(&self, step: &Step, etcd: StepResponse, decklog: StepResponse) -> Result<(), [String; 2]> {
        let step = self.etcd.resolver.resolve(step);
        let expected = self.comparison.expected(&step, etcd.clone());
        if expected.matches(&decklog) { Ok(()) } else { Err([format!("{etcd:?}"), format!("{decklog:?}")]) }
    }
}

/// Checks the results of requests that every healthy server accepts.
fn both_succeeded(
    step: usize,
    (etcd, decklog): (Result<(), Status>, Result<(), Status>),
) -> Result<(), Difference> {
    if etcd.is_ok() && decklog.is_ok() {
        return Ok(());
    }
    Err(Difference { step, etcd: format!("{etcd:?}"), decklog: format!("{decklog:?}") })
}

#[test]
fn only_crashes_of_etcd_are_ignored() {
    let exits = |etcd: &[&str], decklog: &[&str]| {
        let [etcd, decklog] = [etcd, decklog].map(|exits| exits.iter().map(ToString::to_string).collect());
        Exits { etcd, decklog }
    };
    let crash = "panic: a known bug";
    assert!(exits(&[crash], &[]).has_only_etcd_crash("a known bug"));
    assert!(!exits(&[], &[crash]).has_only_etcd_crash("a known bug"));
    assert!(!exits(&[crash], &["exit code 1"]).has_only_etcd_crash("a known bug"));
    assert!(!exits(&["panic: a new bug"], &[]).has_only_etcd_crash("a known bug"));
    assert!(!exits(&[], &[]).has_only_etcd_crash("a known bug"));
}
