//! Writes Kubernetes Event objects. They expire with their etcd lease, which many events share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::caller::KubeCaller;
use super::requests;
use super::{KubeOptions, pods};
use crate::tools::bench::cases::TXN;

pub const PER_POD: u64 = 5;
const EVENT_BYTES: usize = 700;
/// The maximum number of events per lease. An API server grants a new lease after this many objects or after one minute
/// (`LEASE_REUSE`), and adds that minute to each lease's TTL.
const PER_LEASE: u64 = 1000;
const LEASE_REUSE: Duration = Duration::from_secs(60);
/// The number of events per transaction while the store is first filled. Writing them one by one would take too long.
const PER_FILL_REQUEST: usize = 100;

/// Creates Kubernetes events, and grants the leases that they share.
#[derive(Clone)]
pub struct EventWriter {
    caller: KubeCaller,
    ttl: Duration,
    lease: Arc<Mutex<Option<SharedLease>>>,
}

struct SharedLease {
    id: i64,
    granted: Instant,
    events: u64,
}

impl EventWriter {
    pub fn new(caller: KubeCaller, options: &KubeOptions) -> Self {
        Self { caller, ttl: Duration::from_secs(options.event_ttl.into()), lease: Arc::default() }
    }

    pub async fn create(&mut self, pod: u64, step: u64) {
        let lease = self.lease().await;
        self.caller.create("create event", key(pod, step), EVENT_BYTES, lease).await;
    }

    async fn lease(&mut self) -> i64 {
        let mut shared = self.lease.lock().await;
        let is_usable = |lease: &SharedLease| {
            lease.id != 0 && lease.events < PER_LEASE && lease.granted.elapsed() < LEASE_REUSE
        };
        let lease = match shared.take().filter(is_usable) {
            Some(lease) => lease,
            None => {
                let id = self.caller.grant(self.ttl + LEASE_REUSE).await;
                SharedLease { id, granted: Instant::now(), events: 0 }
            }
        };
        shared.insert(SharedLease { events: lease.events + 1, ..lease }).id
    }
}

fn key(pod: u64, step: u64) -> String {
    pods::key(pod).replace("/pods/", "/events/") + &format!(".{step:016x}")
}

/// Returns the number of event leases that a cluster holds after it has run for a whole event TTL.
pub fn leases_in_steady_state(options: &KubeOptions) -> u64 {
    (per_second(options) * f64::from(options.event_ttl)) as u64 / PER_LEASE
}

fn per_second(options: &KubeOptions) -> f64 {
    options.churn * PER_POD as f64
}

/// Grants one of the event leases that exist before the simulated cluster starts running, and writes its events. The
/// TTLs are staggered by `number` and counted from `started`, so that these leases expire at the rate at which the
/// cluster grants new ones.
pub async fn fill_lease(caller: &mut KubeCaller, options: &KubeOptions, number: u64, started: Instant) {
    let expires = Duration::from_secs_f64(((number + 1) * PER_LEASE) as f64 / per_second(options));
    let lease =
        caller.grant((expires + LEASE_REUSE).saturating_sub(started.elapsed()).max(LEASE_REUSE)).await;
    let events: Vec<_> = (number * PER_LEASE..(number + 1) * PER_LEASE).collect();
    for events in events.chunks(PER_FILL_REQUEST) {
        // An event's key ends with a step number of its pod. The running cluster uses the numbers below `PER_POD`, so
        // use higher ones here, which leaves its keys free.
        let keys = events.iter().map(|event| key(event / PER_POD, PER_POD + event % PER_POD));
        let request = requests::put_all(keys.map(|key| (key, caller.value(EVENT_BYTES))), lease);
        caller.call("create events", (TXN, request), |_| Ok(events.len() as u64)).await;
    }
}
