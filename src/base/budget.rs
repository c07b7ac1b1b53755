//! The memory that clients may occupy: half of the limit, in five pools. Owns their sizes.
//!
//! Each connection has an `Account`, from which calls take a `Permit` before they allocate. A connection may hold only
//! a share of a pool, and queues one call at a time for it. So connections take turns.
//!
//! A call may wait for one pool while it holds another, but only in the order of `PoolKind`. That excludes deadlocks.

mod account;
mod allowance;
mod permit;
mod shortage;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prometheus::{HistogramVec, IntCounterVec};
use tokio::sync::Notify;

pub(crate) use account::Account;
use allowance::Allowance;
pub(crate) use permit::{Permit, WritePermit};

/// Requests, answers and events up to this size are small. They never wait for large ones.
pub(crate) const SMALL_BYTES: usize = 16 << 10;
/// The memory of a stream, or of a call that waits for events.
pub(crate) const STREAM_BYTES: usize = 16 << 10;

/// With larger pools, writes would only wait longer in the log's queue.
const MAX_REQUESTS_BYTES: usize = 128 << 20;
const MAX_WRITES_BYTES: usize = 64 << 20;
/// The most that one connection holds of a pool. Its unread requests must fit into the window of HTTP/2.
const MAX_SHARE_BYTES: usize = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PoolKind {
    /// Open calls, streams and watchers. A call that waits already needs this memory, so this pool refuses.
    Calls,
    /// Large requests, from their first byte to their answer.
    Requests,
    /// Small writes, until they are applied.
    Writes,
    Responses,
    Events,
}

/// A use of memory. A connection has a separate share and queue for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Calls,
    /// Calls that keep leases and the cluster alive.
    Essentials,
    Watchers,
    Requests,
    Writes,
    Responses,
    Events,
}

impl PoolKind {
    const ALL: [Self; 5] = [Self::Calls, Self::Requests, Self::Writes, Self::Responses, Self::Events];

    fn name(self) -> &'static str {
        ["calls", "requests", "writes", "answers", "events"][self as usize]
    }

    fn bytes(self, limit: usize) -> usize {
        match self {
            Self::Calls => limit / 4,
            Self::Requests => (limit / 16).min(MAX_REQUESTS_BYTES),
            Self::Writes => (limit / 32).min(MAX_WRITES_BYTES),
            Self::Responses => limit / 8,
            Self::Events => limit / 32,
        }
    }
}

impl Lane {
    const ALL: [Self; 7] = [
        Self::Calls,
        Self::Essentials,
        Self::Watchers,
        Self::Requests,
        Self::Writes,
        Self::Responses,
        Self::Events,
    ];

    fn pool(self) -> PoolKind {
        match self {
            Self::Calls | Self::Essentials | Self::Watchers => PoolKind::Calls,
            Self::Requests => PoolKind::Requests,
            Self::Writes => PoolKind::Writes,
            Self::Responses => PoolKind::Responses,
            Self::Events => PoolKind::Events,
        }
    }
}

struct Pool {
    kind: PoolKind,
    /// Three quarters, for all connections.
    main: Allowance,
    /// One quarter, for connections that hold at most `light_bytes`. They pass the queue of `main`.
    reserve: Allowance,
    light_bytes: usize,
    /// The most that one connection holds.
    share_bytes: usize,
    /// A client has found `main` full since the last check.
    was_full: AtomicBool,
}

impl Pool {
    fn new(kind: PoolKind, limit: usize) -> Self {
        let bytes = kind.bytes(limit);
        let share_bytes = match kind {
            PoolKind::Calls => bytes / 4 * 3,
            // The writes in flight set the time of a round through the stages, which all other writes wait for.
            PoolKind::Writes => bytes / 16,
            _ => bytes / 4,
        };
        Self {
            kind,
            main: Allowance::new(bytes / 4 * 3),
            reserve: Allowance::new(bytes / 4),
            light_bytes: bytes / 64,
            share_bytes: share_bytes.min(MAX_SHARE_BYTES),
            was_full: AtomicBool::new(false),
        }
    }
}

/// Counters of the budget. Each has the name of the pool as its label.
pub(crate) struct BudgetMetrics {
    pub wait_seconds: HistogramVec,
    pub refusals: IntCounterVec,
    pub closed_connections: IntCounterVec,
}

/// The present state of a pool.
pub(crate) struct PoolUsage {
    pub name: &'static str,
    pub capacity: usize,
    pub used: usize,
}

pub(crate) struct Budget {
    limit: usize,
    pools: [Pool; PoolKind::ALL.len()],
    accounts: Mutex<BTreeMap<u64, Weak<account::AccountState>>>,
    next_account: AtomicU64,
    /// Signals that a call had to wait or was refused.
    shortage: Notify,
    /// The turn for a write that examines many keys.
    wide_write: Arc<tokio::sync::Mutex<()>>,
    metrics: Option<BudgetMetrics>,
}

impl Budget {
    /// `limit` is the memory of the whole process.
    pub fn new(limit: usize, metrics: Option<BudgetMetrics>) -> Arc<Self> {
        for (metrics, pool) in metrics.iter().flat_map(|metrics| PoolKind::ALL.map(|pool| (metrics, pool))) {
            // Each series exists from the start, so that its first increase has a rate.
            metrics.wait_seconds.with_label_values(&[pool.name()]);
            metrics.refusals.with_label_values(&[pool.name()]);
            metrics.closed_connections.with_label_values(&[pool.name()]);
        }
        Arc::new(Self {
            limit,
            pools: PoolKind::ALL.map(|kind| Pool::new(kind, limit)),
            accounts: Mutex::default(),
            next_account: AtomicU64::new(0),
            shortage: Notify::new(),
            wide_write: Arc::default(),
            metrics,
        })
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    pub fn usage(&self) -> impl Iterator<Item = PoolUsage> {
        self.pools.iter().map(|Pool { kind, main, reserve, .. }| PoolUsage {
            name: kind.name(),
            capacity: main.capacity + reserve.capacity,
            used: main.used() + reserve.used(),
        })
    }

    /// The most that one request can get. A request above the size of its pool runs alone.
    fn max_permit_bytes(&self) -> usize {
        self.limit / 4
    }

    fn pool(&self, lane: Lane) -> &Pool {
        &self.pools[lane.pool() as usize]
    }

    fn record_full(&self, pool: &Pool) {
        if !pool.was_full.swap(true, Ordering::Relaxed) {
            self.shortage.notify_one();
        }
    }
}
