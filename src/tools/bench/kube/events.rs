//! Kubernetes' events. They expire with their leases, and many share one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::caller::KubeCaller;
use super::requests;
use super::{KubeOptions, pods};
use crate::tools::bench::cases::TXN;

pub const PER_POD: u64 = 5;
const EVENT_BYTES: usize = 700;
/// An API server takes a new lease after this number of objects, or after `LEASE_REUSE`. It adds that time to the TTL.
const PER_LEASE: u64 = 1000;
const LEASE_REUSE: Duration = Duration::from_secs(60);
/// The fill writes this many events in one transaction, because it would take too long otherwise.
const PER_FILL_REQUEST: usize = 100;

/// Creates events.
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

/// The number of leases that a cluster has after it has run for a whole TTL.
pub fn leases_in_steady_state(options: &KubeOptions) -> u64 {
    (per_second(options) * f64::from(options.event_ttl)) as u64 / PER_LEASE
}

fn per_second(options: &KubeOptions) -> f64 {
    options.churn * PER_POD as f64
}

/// Writes the events of one of these leases. From `began` on, the leases expire as fast as the cluster takes new ones.
pub async fn fill_lease(caller: &mut KubeCaller, options: &KubeOptions, number: u64, started: Instant) {
    let expires = Duration::from_secs_f64(((number + 1) * PER_LEASE) as f64 / per_second(options));
    let lease =
        caller.grant((expires + LEASE_REUSE).saturating_sub(started.elapsed()).max(LEASE_REUSE)).await;
    let events: Vec<_> = (number * PER_LEASE..(number + 1) * PER_LEASE).collect();
    for events in events.chunks(PER_FILL_REQUEST) {
        // Events of the steady phase have lower steps, so none of them finds its key taken.
        let keys = events.iter().map(|event| key(event / PER_POD, PER_POD + event % PER_POD));
        let request = requests::put_all(keys.map(|key| (key, caller.value(EVENT_BYTES))), lease);
        caller.call("create events", (TXN, request), |_| Ok(events.len() as u64)).await;
    }
}
