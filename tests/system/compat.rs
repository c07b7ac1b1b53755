//! Compares Decklog with real etcd. Both receive the same seeded random operation sequences and the same bad requests,
//! and must return the same responses. The sequences also run on a three-member cluster, where each step goes to a
//! random member.
//!
//! `DECKLOG_COMPAT_SELF=1` compares etcd with itself, which verifies the test harness.

mod bad_requests;
mod compare;
mod differences;
mod member;
mod migration;
mod proxied;
mod resolve;
mod response;
mod run;
mod sequences;
mod side;
pub mod transport;
mod watching;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use futures_util::future::join_all;

use crate::support::peers;
use crate::support::seeds::{cases, seed};
use crate::support::server::decklog_program;
use compare::Comparison;
use run::ServerPair;
use side::Side;

const SEQUENCES: u64 = 40;
const CLUSTER_SEQUENCES: u64 = 20;
const JSON_SEQUENCES: u64 = 8;
const MEMBERS: usize = 3;
const STEPS: usize = 50;

/// The servers to compare, and the transport for their requests.
struct Setup {
    etcd: PathBuf,
    uses_json: bool,
    /// Decklog is behind `decklog grpc-proxy`.
    has_proxy: bool,
    comparison: Comparison,
}

impl Setup {
    fn find(test: &str) -> Option<Self> {
        let etcd = peers::peer_or_skip(test, "etcd")?;
        let is_self_test = std::env::var("DECKLOG_COMPAT_SELF").as_deref() == Ok("1");
        let comparison = if is_self_test { Comparison::EtcdWithItself } else { Comparison::EtcdWithDecklog };
        Some(Self { etcd, uses_json: false, has_proxy: false, comparison })
    }

    /// Starts two servers without any data.
    async fn start(&self) -> ServerPair {
        self.start_members(1, 0).await
    }

    /// Starts etcd and `count` members of the other server. `seed` chooses a member for each step.
    async fn start_members(&self, count: usize, seed: u64) -> ServerPair {
        let other = match self.comparison {
            Comparison::EtcdWithItself => self.etcd.as_path(),
            Comparison::EtcdWithDecklog => decklog_program(),
        };
        let etcd = member::start(&self.etcd, &["--unsafe-no-fsync"], (1, self.uses_json));
        let (etcd, mut decklog) = tokio::join!(etcd, member::start(other, &[], (count, self.uses_json)));
        if self.has_proxy {
            decklog = join_all(decklog.into_iter().map(|member| member.behind_proxy(&[]))).await;
        }
        ServerPair {
            etcd: Side::new(etcd, seed),
            decklog: Side::new(decklog, seed),
            comparison: self.comparison,
            response_counts: BTreeMap::new(),
        }
    }
}

#[tokio::test]
async fn grpc_responses_match_etcd() {
    let Some(setup) = Setup::find("grpc_responses_match_etcd") else { return };
    run_sequences(&setup, 1, seed(), cases(SEQUENCES)).await;
}

/// Whichever member receives a request, it must first apply everything that other members have acknowledged.
#[tokio::test]
async fn any_member_responds_like_etcd() {
    let Some(setup) = Setup::find("any_member_responds_like_etcd") else { return };
    run_sequences(&setup, MEMBERS, seed(), cases(CLUSTER_SEQUENCES)).await;
}

/// Sends the sequences through the JSON gateway, translating messages by their protobuf descriptors. Watches still use
/// gRPC.
#[tokio::test]
async fn json_responses_match_etcd() {
    let Some(setup) = Setup::find("json_responses_match_etcd") else { return };
    let setup = Setup { uses_json: true, ..setup };
    run_sequences(&setup, 1, seed(), cases(JSON_SEQUENCES)).await;
}

/// The log message of a known crash of etcd 3.5: a compaction removes data that the index still refers to, usually in a
/// race with a put. This happens in a few sequences of each run.
const KNOWN_ETCD_CRASH: &str = "range failed to find revision pair";
/// The maximum number of operation sequences in which etcd may crash.
const MAX_CRASHED: usize = 3;

/// Runs `count` operation sequences. Each half runs concurrently on its own servers, because a sequence mostly waits
/// for responses.
async fn run_sequences(setup: &Setup, members: usize, seed: u64, count: u64) {
    let crashed = RefCell::default();
    let run = |range| run_range(setup, members, seed, range, &crashed);
    tokio::join!(run(0..count / 2), run(count / 2..count));
}

/// Runs the operation sequences with the indexes in `range`. If etcd hits its known crash, the sequence is repeated on
/// new servers. After a second crash it is skipped, since all responses before the crash matched. `crashed` collects
/// the indexes of the sequences in which etcd crashed.
async fn run_range(setup: &Setup, members: usize, seed: u64, range: Range<u64>, crashed: &RefCell<Vec<u64>>) {
    let mut servers = setup.start_members(members, seed).await;
    servers.prepare().await.expect("both servers can be prepared");
    let mut index = range.start;
    while index < range.end {
        let sequence = sequences::generate(seed, index, STEPS);
        let Err(difference) = servers.run(&sequence).await else {
            index += 1;
            continue;
        };
        let exits = servers.exits().await;
        let step = sequence.get(difference.step);
        let is_second_crash = crashed.borrow().contains(&index);
        let is_allowed = exits.has_only_etcd_crash(KNOWN_ETCD_CRASH)
            && (is_second_crash || crashed.borrow().len() < MAX_CRASHED);
        assert!(is_allowed, "seed {seed}, program {index}: {difference}\n  step: {step:?}{exits}");
        if is_second_crash {
            println!("etcd crashed again in program {index}, which is skipped");
            index += 1;
        } else {
            println!("etcd crashed by its known bug in program {index}, which runs again on new servers");
            crashed.borrow_mut().push(index);
        }
        let response_counts = std::mem::take(&mut servers.response_counts);
        servers = setup.start_members(members, seed).await;
        servers.prepare().await.expect("both servers can be prepared");
        servers.response_counts = response_counts;
    }
    for (kind, count) in &servers.response_counts {
        println!("{count:6} {kind}");
    }
}

#[tokio::test]
async fn bad_requests_get_the_same_errors() {
    let Some(setup) = Setup::find("bad_requests_get_the_same_errors") else { return };
    let mut servers = setup.start().await;
    let wrong = bad_requests::wrong_responses(&mut servers).await;
    assert!(
        wrong.is_empty(),
        "{} wrong answers:\n{}{}",
        wrong.len(),
        wrong.join("\n"),
        servers.exits().await
    );
}
