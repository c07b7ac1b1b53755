//! Runs the clients of a crash test across restarts of a server: writers, a client that compacts and defragments, and a
//! watch.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;

use crate::crash::history::History;
use crate::crash::journal::TraceClock;
use crate::crash::maintainer::Maintainer;
use crate::crash::process::Process;
use crate::crash::recording::Load;
use crate::crash::writer::{Writer, live_leases};

const CHECK_DEADLINE: Duration = Duration::from_secs(30);

pub struct Workload {
    pub writers: Vec<Writer>,
    pub maintainer: Maintainer,
    pub history: History,
    pub random: StdRng,
}

/// The tasks of the clients during one run of the server.
pub struct RunningWorkload {
    writers: Vec<JoinHandle<Writer>>,
    maintainer: JoinHandle<Maintainer>,
    watch: JoinHandle<()>,
    random: StdRng,
    history: History,
    /// Set before the server ends. Until then, no request may fail.
    ending: tokio::sync::watch::Sender<bool>,
}

impl Workload {
    pub fn new(writers: usize, seed: u64) -> Self {
        Self::with_clock(writers, seed, &TraceClock::default())
    }

    /// The clients record the times of requests and responses by `clock`.
    pub fn with_clock(writers: usize, seed: u64, clock: &TraceClock) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let mut fork = || StdRng::seed_from_u64(random.random());
        let mut writer = |number| Writer::new(format!("w{number}"), fork(), clock.clone());
        Self {
            writers: (0..writers).map(&mut writer).collect(),
            maintainer: Maintainer::new(fork(), clock.clone()),
            history: History::new(),
            random: fork(),
        }
    }

    /// Sets the mix of requests for the next run.
    pub fn set_load(&mut self, load: Load) {
        self.writers.iter_mut().for_each(|writer| writer.load = load);
        self.maintainer.defragments = load != Load::MediumValues;
    }

    /// Starts the clients. If a request fails too early, `RunningWorkload::finish` panics.
    pub fn start(self, process: &Process) -> RunningWorkload {
        let Self { writers, mut maintainer, history, random } = self;
        let (ending, is_ending) = tokio::sync::watch::channel(false);
        let watch = tokio::spawn(history.clone().follow(process.watch()));
        let check_failure = move |client: &str, status: tonic::Status| {
            assert!(
                *is_ending.borrow(),
                "a request of {client} failed while the server was running: {status}"
            );
        };
        let writers = writers.into_iter().map(|mut writer| {
            let (channel, check_failure) = (process.channel.clone(), check_failure.clone());
            tokio::spawn(async move {
                check_failure("a writer", writer.run(channel).await);
                writer
            })
        });
        let writers = writers.collect();
        let (channel, known) = (process.channel.clone(), history.clone());
        let maintainer = tokio::spawn(async move {
            check_failure("the maintainer", maintainer.run(channel, &known).await);
            maintainer
        });
        RunningWorkload { writers, maintainer, watch, random, history, ending }
    }

    /// Compares a restarted server with all acknowledged requests.
    pub async fn check(&mut self, process: &Process) {
        let watch = tokio::spawn(self.history.clone().follow(process.watch()));
        let checked = tokio::time::timeout(CHECK_DEADLINE, self.check_all(process)).await;
        watch.abort();
        if let Err(panicked) = watch.await
            && panicked.is_panic()
        {
            std::panic::resume_unwind(panicked.into_panic());
        }
        let last = self.history.last();
        checked.unwrap_or_else(|_| panic!("the check takes too long; the watch has reached revision {last}"));
    }

    /// Reads the history since the last compaction again, and compares it.
    pub async fn check_replayed_history(&self, process: &Process) {
        let oldest = self.maintainer.compacted().max(1);
        let replayed = History::after(oldest);
        let watch = tokio::spawn(replayed.clone().follow(process.watch()));
        let reached =
            tokio::time::timeout(CHECK_DEADLINE, replayed.wait_for_revision(self.history.last())).await;
        watch.abort();
        reached.unwrap_or_else(|_| panic!("a watch after revision {oldest} stops at {}", replayed.last()));
        let known = self.history.revisions();
        let known: Vec<_> = known.range(oldest + 1..).collect();
        assert!(
            replayed.revisions().iter().eq(known),
            "the history after revision {oldest} differs from the recorded one"
        );
    }

    /// Counts of all requests and checks. Panics if no write was acknowledged, because then nothing was checked.
    pub fn summary(&self) -> String {
        let total = |of: fn(&Writer) -> u64| self.writers.iter().map(of).sum::<u64>();
        assert!(total(|writer| writer.acknowledged) > 0, "no write was acknowledged");
        let Maintainer { compactions, defragmentations, hashes_compared, .. } = &self.maintainer;
        format!(
            "{} writes acknowledged, {} uncertain ones applied and {} lost, {} revisions, {compactions} compactions, \
             {defragmentations} defragmentations, {hashes_compared} checksums compared",
            total(|writer| writer.acknowledged),
            total(|writer| writer.uncertain_applied),
            total(|writer| writer.uncertain_lost),
            self.history.last(),
        )
    }

    async fn check_all(&mut self, process: &Process) {
        let now = self.history.check_state(process, 0).await;
        let highest =
            self.writers.iter().map(|writer| writer.highest_revision).max().expect("there are writers");
        assert!(now >= highest, "the server has revision {now}, but {highest} was acknowledged");
        assert!(
            now >= self.history.last(),
            "the server has revision {now}, but a watch delivered {}",
            self.history.last()
        );
        let live = live_leases(process).await;
        let mut expected = BTreeSet::new();
        for writer in &mut self.writers {
            expected.extend(writer.check(&self.history, now, &live));
        }
        assert_eq!(live, expected, "the leases differ from the acknowledged ones");
        self.maintainer.check(process).await;
        let oldest = self.maintainer.compacted().max(1);
        let revision = self.random.random_range(oldest..=now);
        self.history.check_state(process, revision).await;
    }
}

impl RunningWorkload {
    /// Ends the server with `end_server`, and waits for the clients. Their requests may fail now.
    pub async fn finish(self, end_server: impl AsyncFnOnce()) -> Workload {
        self.ending.send_replace(true);
        end_server().await;
        let mut writers = Vec::new();
        for writer in self.writers {
            writers.push(writer.await.expect("a writer does not panic"));
        }
        let maintainer = self.maintainer.await.expect("the maintainer does not panic");
        self.watch.await.expect("the watch does not panic");
        Workload { writers, maintainer, history: self.history, random: self.random }
    }
}
