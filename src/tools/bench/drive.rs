//! Runs a workload: fills the store, warms up, and measures. Each client has its own task and its own counters
//! (`Tally`).

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use indicatif::ProgressBar;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::cases::{self, RequestGenerator};
use super::client::Client;
use super::connections::TargetServers;
use super::cpu::{self, UsageCounters};
use super::report::{LoadReport, Tally};
use super::steering::Steering;
use super::watching::WatcherLag;
use super::{BenchOptions, Case, watching};
use crate::wire::etcdserverpb as pb;

/// The number of concurrent puts while the store is filled.
const FILL_CLIENTS: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for the clients to finish after the measurement has ended.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const DAY_SECONDS: f64 = 86_400.0;

/// The state of a run that all clients share.
pub struct LoadRun {
    pub options: BenchOptions,
    measuring: AtomicBool,
    stopped: watch::Sender<bool>,
    /// The number of operations completed since the measurement started.
    completed: AtomicU64,
    /// The start of the run. With `--rate`, operation N is due N / rate seconds after this time.
    started_at: Instant,
    /// With `--rate`, the number of the next operation to schedule.
    next_operation: AtomicU64,
    /// The number of the next key to write while the store is filled before the measurement.
    next_key: AtomicU64,
}

impl LoadRun {
    fn new(options: BenchOptions) -> Self {
        Self {
            // Without a warm-up, every operation counts.
            measuring: AtomicBool::new(options.warm_up == 0.0 && !options.steered),
            options,
            stopped: watch::Sender::new(false),
            completed: AtomicU64::new(0),
            started_at: Instant::now(),
            next_operation: AtomicU64::new(0),
            next_key: AtomicU64::new(0),
        }
    }

    pub fn is_running(&self) -> bool {
        !*self.stopped.borrow()
    }

    /// Waits until the measurement has ended.
    pub async fn stopped(&self) {
        self.stopped.subscribe().wait_for(|stopped| *stopped).await.expect("`self` holds the sender");
    }

    fn is_measuring(&self) -> bool {
        self.measuring.load(Ordering::Relaxed)
    }

    /// Records a completed operation, unless it completes outside the measurement period.
    pub fn count(&self, tally: &mut Tally, took: Duration) {
        if self.is_measuring() {
            tally.record_success(took);
            self.completed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records delivered events, unless they arrive outside the measurement period. For watch-fanout, each event also
    /// counts as an operation.
    pub fn count_events(&self, tally: &mut Tally, events: u64) {
        if self.is_measuring() {
            tally.events += events;
            if self.options.case == Case::WatchFanout {
                tally.operations += events;
                self.completed.fetch_add(events, Ordering::Relaxed);
            }
        }
    }

    /// Waits until the next operation is due, and returns the time from which its latency is measured. Without
    /// `--rate`, that is the current time. A client that is on schedule measures from when its timer fires, which is up
    /// to a millisecond late. A client that is behind schedule measures from the time at which it should have started.
    pub async fn due(&self) -> Instant {
        let Some(rate) = self.options.rate else {
            return Instant::now();
        };
        let number = self.next_operation.fetch_add(1, Ordering::Relaxed);
        let due = self.started_at + Duration::from_secs_f64(number as f64 / rate);
        if due < Instant::now() {
            return due;
        }
        tokio::time::sleep_until(due.into()).await;
        Instant::now()
    }

    /// Waits until the next operation is due, and returns the time from which its latency is measured. Returns `None`
    /// if the run stops first.
    pub(super) async fn due_while_running(&self) -> Option<Instant> {
        tokio::select! {
            biased;
            due = self.due() => self.is_running().then_some(due),
            () = self.stopped() => None,
        }
    }
}

/// # Errors
/// When the server cannot be reached, a key cannot be filled, or a watch cannot be created.
pub(super) async fn drive(
    options: &BenchOptions,
    servers: &TargetServers,
    lag: WatcherLag,
) -> Result<LoadReport, Box<dyn std::error::Error>> {
    let fill_options = |options: BenchOptions| BenchOptions {
        case: Case::Fill,
        total: Some(options.keys),
        seconds: DAY_SECONDS,
        warm_up: 0.0,
        steered: false,
        ..options
    };
    if options.case == Case::Fill {
        return run(fill_options(options.clone()), servers, lag).await;
    }
    if options.fill {
        let filled = run(
            fill_options(BenchOptions { clients: FILL_CLIENTS, rate: None, ..options.clone() }),
            servers,
            lag,
        )
        .await?;
        if let Some(error) = filled.tally.errors.into_keys().next() {
            return Err(format!("cannot fill the store: {error}").into());
        }
    }
    run(options.clone(), servers, lag).await
}

async fn run(
    options: BenchOptions,
    servers: &TargetServers,
    lag: WatcherLag,
) -> Result<LoadReport, Box<dyn std::error::Error>> {
    let shared = Arc::new(LoadRun::new(options));
    let options = &shared.options;
    let mut tasks = JoinSet::new();
    if matches!(options.case, Case::WatchFanout | Case::WatchKeys) {
        watching::spawn(&shared, servers.clone(), lag, &mut tasks).await?;
        return measure(&shared, tasks).await;
    }
    for (number, client) in
        (0..).zip(servers.connect_shared(options.connections, options.clients.max(1)).await?)
    {
        let (shared, requests) = (shared.clone(), RequestGenerator::new(options, number));
        match options.case {
            Case::Fill => tasks.spawn(fill(shared, client, requests)),
            Case::WatchLatency => {
                tasks.spawn(watching::measure_event_latency(shared, client, (requests, number)))
            }
            Case::LeaseKeepalive => tasks.spawn(keep_alive(shared, client)),
            _ => tasks.spawn(unary(shared, client, requests)),
        };
    }
    measure(&shared, tasks).await
}

async fn measure(
    shared: &LoadRun,
    mut tasks: JoinSet<Tally>,
) -> Result<LoadReport, Box<dyn std::error::Error>> {
    let options = &shared.options;
    let mut steering = options.steered.then(Steering::from_stdin);
    match &mut steering {
        Some(steering) => steering.wait_for_start().await,
        None => tokio::time::sleep(Duration::from_secs_f64(options.warm_up)).await,
    }
    let bar = progress(options);
    let tool = [std::process::id()];
    let before = (UsageCounters::read(&options.pids), UsageCounters::read(&tool));
    let started_at = Instant::now();
    shared.measuring.store(true, Ordering::Relaxed);
    let mut tally = Tally::default();
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    loop {
        polls.tick().await;
        while let Some(ended) = tasks.try_join_next() {
            tally.add(&ended?);
        }
        let done = shared.completed.load(Ordering::Relaxed);
        bar.set_position(if options.total.is_some() { done } else { started_at.elapsed().as_secs() });
        let is_over = match &steering {
            Some(steering) => steering.has_ended(),
            None => started_at.elapsed().as_secs_f64() >= options.seconds,
        };
        if is_over || options.total.is_some_and(|total| done >= total) || tasks.is_empty() {
            break;
        }
    }
    shared.measuring.store(false, Ordering::Relaxed);
    let took = started_at.elapsed();
    let after = (UsageCounters::read(&options.pids), UsageCounters::read(&tool));
    shared.stopped.send_replace(true);
    bar.finish_and_clear();
    let deadline = tokio::time::Instant::now() + STOP_TIMEOUT;
    while let Ok(Some(ended)) = tokio::time::timeout_at(deadline, tasks.join_next()).await {
        tally.add(&ended?);
    }
    for _ in 0..tasks.len() {
        tally
            .record_error(&Status::deadline_exceeded("a client got no response, so its results are missing"));
    }
    let used = |before: Option<UsageCounters>, after: Option<UsageCounters>| Some(after?.since(&before?));
    Ok(LoadReport {
        case: options.case.to_possible_value().map_or(String::new(), |value| value.get_name().to_owned()),
        tally,
        took,
        used: used(before.0, after.0),
        used_by_tool: used(before.1, after.1),
        resident_bytes: cpu::resident_bytes(&options.pids),
    })
}

fn progress(options: &BenchOptions) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    ProgressBar::new(options.total.unwrap_or(options.seconds.ceil() as u64))
}

/// Writes keys until all have been written. The clients share a counter, so each key is written once.
async fn fill(shared: Arc<LoadRun>, mut client: Client, requests: RequestGenerator) -> Tally {
    let mut tally = Tally::default();
    while shared.is_running() {
        let number = shared.next_key.fetch_add(1, Ordering::Relaxed);
        if number >= shared.options.keys {
            break;
        }
        let due = shared.due().await;
        match client.call_and_discard(cases::PUT, requests.put(number)).await {
            Ok(()) => shared.count(&mut tally, due.elapsed()),
            Err(status) => tally.record_error(&status),
        }
    }
    tally
}

async fn unary(shared: Arc<LoadRun>, mut client: Client, mut requests: RequestGenerator) -> Tally {
    let mut tally = Tally::default();
    while shared.is_running() {
        let (path, message) = requests.next();
        let Some(due) = shared.due_while_running().await else { break };
        match client.call_and_discard(path, message).await {
            Ok(()) => shared.count(&mut tally, due.elapsed()),
            Err(status) => tally.record_error(&status),
        }
    }
    tally
}

async fn keep_alive(shared: Arc<LoadRun>, client: Client) -> Tally {
    let mut tally = Tally::default();
    if let Err(status) = renew(&shared, client, &mut tally).await {
        tally.record_error(&status);
    }
    tally
}

async fn renew(shared: &LoadRun, mut client: Client, tally: &mut Tally) -> Result<(), Status> {
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 0 }.encode_to_vec();
    let granted = client.unary(cases::LEASE_GRANT, grant.into()).await?;
    let granted =
        pb::LeaseGrantResponse::decode(granted).map_err(|error| Status::unknown(error.to_string()))?;
    let message: Bytes = pb::LeaseKeepAliveRequest { id: granted.id }.encode_to_vec().into();
    let (sender, receiver) = mpsc::channel(1);
    let ended = || Status::unknown("the stream ended");
    // Queue the first renewal before starting the call, because etcd sends no headers until it responds to a renewal.
    sender.try_send(message.clone()).map_err(|_full| ended())?;
    let mut responses = client.stream(cases::KEEP_ALIVE, ReceiverStream::new(receiver)).await?;
    responses.message().await?.ok_or_else(ended)?;
    while let Some(due) = shared.due_while_running().await {
        if sender.send(message.clone()).await.is_err() {
            return Err(ended());
        }
        responses.message().await?.ok_or_else(ended)?;
        shared.count(tally, due.elapsed());
    }
    Ok(())
}
