//! Compares CPU and wake-ups at the rates of most clusters: idle, and with the writes of a few hundred Kubernetes nodes.

mod connection;

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustls::crypto::aws_lc_rs::default_provider;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::certificates::Certificates;
use crate::idle::SETTLING_TIME;
use crate::options::Options;
use crate::report::Case;
use crate::servers::{Binaries, Cluster, Machine, Member, PEER_AUTO_TLS};
use crate::threads::{Rates, Threads};
use crate::three_members::FLAGS;
use connection::{Connection, KEEPALIVE_TIME};

pub const METHOD: &str = "Each member has 100 mTLS client connections, and each connection watches one key prefix, as kube-apiserver does. \
Writes are 2 KB transactions, sent to random members at random times. Peers use TLS, and both servers run with `--listen-client-http-urls`.

Like etcd's Go client, each connection sends a ping when it receives data and after 30 s of inactivity. It omits the window update that Go sends with a ping. \
Figures are totals for all members. A wake-up is a voluntary context switch.";

const CLUSTERS: [(&str, usize); 2] = [("one member", 1), ("three members", 3)];
/// Each member has one connection for each prefix.
const PREFIXES: u32 = 100;
const KEYS_PER_PREFIX: u32 = 10;
const VALUE_BYTES: usize = 2000;
const WRITES_PER_SECOND: f64 = 70.0;
const WARM_UP: Duration = Duration::from_secs(2);
/// A server has fallen behind if it needs longer than this after the last scheduled write.
const MAX_DELAY: Duration = Duration::from_secs(2);
const SETUP_LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The name of a figure, its unit and its value.
type Figure = (String, &'static str, f64);

/// The connections to all members. Every server gets the same writes at the same times.
struct Clients {
    connections: Vec<Connection>,
    members: usize,
    random: SmallRng,
    writes: usize,
}

/// # Errors
/// A server fails or falls behind, or a connection or watch ends.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    let time = Duration::from_secs_f64(options.seconds);
    for round in 0..options.rounds {
        for (case, members) in CLUSTERS.into_iter().filter(|(name, _)| options.wants(name)) {
            for kind in binaries.round_order(round) {
                eprintln!("round {} of {}: {kind:?}, {case}", round + 1, options.rounds);
                let found = run(binaries.of(kind), members, time).await;
                for (name, unit, found) in found.map_err(|error| format!("{kind:?}, {case}: {error}"))? {
                    eprintln!("    {name}: {found:.2} {unit}");
                    Case::named(cases, &format!("{case}, {name}"), unit).add(kind, json!({"once": found}));
                }
            }
        }
    }
    Ok(())
}

/// Measures a fresh cluster for `time` without writes, and then for `time` with writes.
async fn run(binary: &str, members: usize, time: Duration) -> Result<[Figure; 4], Box<dyn Error>> {
    let certificates = Certificates::create()?;
    let tls = certificates.server_flags();
    let flags = [FLAGS, &[PEER_AUTO_TLS], &tls.each_ref().map(String::as_str)].concat();
    let mut cluster = Cluster::prepare(Machine::Shared, binary, members, &flags)?;
    cluster.members.iter_mut().for_each(Member::separate_http_port);
    let cluster = cluster.launch().await?;
    let clients = timeout(SETUP_LIMIT, Clients::connect(&cluster, &certificates)).await;
    let mut clients = clients.map_err(|error| format!("connecting the clients: {error}"))??;

    sleep(SETTLING_TIME.min(time)).await;
    let idle = clients.observe(&cluster, 0.0, time).await?;
    clients.write(WRITES_PER_SECOND, WARM_UP).await?;
    let busy = clients.observe(&cluster, WRITES_PER_SECOND, time).await?;
    let per_write = busy.wake_ups_per_second / WRITES_PER_SECOND;
    Ok([
        ("idle, CPU usage".to_owned(), "ms per s", idle.cores * 1e3),
        ("idle, wake-ups".to_owned(), "per s", idle.wake_ups_per_second),
        (format!("{WRITES_PER_SECOND} writes/s, CPU usage"), "ms per s", busy.cores * 1e3),
        (format!("{WRITES_PER_SECOND} writes/s, wake-ups"), "per write", per_write),
    ])
}

impl Clients {
    /// Opens all connections, and writes each key once so that all later events have a previous value.
    async fn connect(cluster: &Cluster, certificates: &Certificates) -> Result<Self, Box<dyn Error>> {
        let (tls, mut connections) = (certificates.connector(default_provider())?, Vec::new());
        for endpoint in cluster.endpoints() {
            for prefix in 0..PREFIXES {
                // Stagger the first pings, because a long-running client's connections do not all ping at once.
                let first_ping = KEEPALIVE_TIME * (prefix + 1) / PREFIXES;
                let prefix = format!("/registry/{prefix:03}");
                connections.push(Connection::open(&endpoint, &tls, prefix, first_ping).await?);
            }
        }
        let mut random = SmallRng::seed_from_u64(1);
        let writers = &connections[..PREFIXES as usize];
        for key in 0..KEYS_PER_PREFIX {
            try_join_all(writers.iter().map(|connection| connection.write(key, value(&mut random)))).await?;
        }
        let writes = (PREFIXES * KEYS_PER_PREFIX) as usize;
        Ok(Self { connections, members: cluster.members.len(), random, writes })
    }

    /// Measures the members' CPU usage and wake-ups at `rate` writes per second.
    async fn observe(
        &mut self,
        cluster: &Cluster,
        rate: f64,
        time: Duration,
    ) -> Result<Rates, Box<dyn Error>> {
        let (before, pings_before) = (Threads::of(&cluster.pids())?, self.sum(Connection::pings));
        self.write(rate, time).await?;
        let rates = Threads::of(&cluster.pids())?.since(&before);
        let pings = (self.sum(Connection::pings) - pings_before) as f64 / time.as_secs_f64();
        eprintln!("    clients sent {rate} writes and {pings:.1} pings per second");
        Ok(rates)
    }

    /// Writes at random times, without waiting for earlier responses. Each member must deliver an event for each write.
    async fn write(&mut self, rate: f64, time: Duration) -> Result<(), Box<dyn Error>> {
        let (started, writes) = (Instant::now(), FuturesUnordered::new());
        for _ in 0..(rate * time.as_secs_f64()).round() as usize {
            let due = started + time.mul_f64(self.random.random());
            let connection = &self.connections[self.random.random_range(0..self.connections.len())];
            let write =
                connection.write(self.random.random_range(0..KEYS_PER_PREFIX), value(&mut self.random));
            writes.push(async move {
                sleep_until(due).await;
                write.await
            });
        }
        self.writes += writes.len();
        let expected = self.writes * self.members;
        let deliver = async {
            writes.try_collect::<()>().await?;
            sleep_until(started + time).await;
            while self.sum(Connection::events) != expected {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let delivered = timeout(time + MAX_DELAY, deliver).await;
        self.connections.iter_mut().try_for_each(Connection::check)?;
        let events = self.sum(Connection::events);
        delivered
            .map_err(|_elapsed| format!("the server fell behind: {events} of {expected} events arrived"))?
    }

    fn sum(&self, counter: fn(&Connection) -> usize) -> usize {
        self.connections.iter().map(counter).sum()
    }
}

fn value(random: &mut SmallRng) -> Bytes {
    let mut value = vec![0; VALUE_BYTES];
    random.fill(&mut value[..]);
    value.into()
}
