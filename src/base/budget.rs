//! The memory budget, which limits how much memory clients may occupy: half of the process's memory limit, divided into
//! five pools. This module defines the pool sizes. See docs/internals/memory.md.
//!
//! Each connection has an `Account`, from which its calls (client requests) take a `Permit` before they allocate. A
//! connection may hold only a fraction of each pool, its *share*. It also has at most one call in a pool's wait queue,
//! so that a busy connection cannot starve the others.
//!
//! A call may wait for one pool while it holds memory of another, but only in the order of the `PoolKind` variants.
//! This order prevents deadlocks.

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

pub use account::Account;
pub(crate) use account::ClientTransfer;
use allowance::Allowance;
pub(crate) use permit::{Permit, WritePermit};

/// The largest request, response or event that counts as small. Small ones never wait for memory behind large ones.
pub(crate) const SMALL_BYTES: usize = 16 << 10;
/// The memory that is charged for an open stream, or for a call that waits for events, such as Lock.
pub(crate) const STREAM_BYTES: usize = 16 << 10;

/// Caps the memory pools for requests and writes. With larger pools, writes would only wait longer in the proposal
/// queue.
const MAX_REQUESTS_BYTES: usize = 128 << 20;
const MAX_WRITES_BYTES: usize = 64 << 20;
/// Caps one connection's share of a pool, because its unread requests must fit into the HTTP/2 flow-control window.
const MAX_SHARE_BYTES: usize = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PoolKind {
    /// Open calls, streams and watchers. When full, this pool rejects calls instead of queuing them, because a queued
    /// call would already occupy the memory that it waits for.
    Calls,
    /// Large requests, from their first byte until their response.
    Requests,
    /// Small writes, until they are applied.
    Writes,
    /// Responses that are being built or sent. The manual and the metrics call this pool `answers`.
    Responses,
    /// Events that have not been sent to their clients yet.
    Events,
}

/// A category of memory use in the memory budget. For each lane, a connection has a separate limit (its share) and wait
/// queue, even if several lanes draw from the same memory pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Calls,
    /// Calls that keep leases and the cluster alive, such as lease renewals, compactions and alarms.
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
    /// Three quarters of this memory pool, available to all connections.
    main: Allowance,
    /// One quarter of this memory pool, set aside for connections that hold little memory (at most `light_bytes`). Such
    /// connections bypass the wait queue of the pool's main part.
    reserve: Allowance,
    light_bytes: usize,
    /// The maximum that one connection may hold of this memory pool, in each lane (category of memory use).
    share_bytes: usize,
    /// Whether a client has found this memory pool full since the last check by the task that monitors memory
    /// shortages.
    was_full: AtomicBool,
}

impl Pool {
    fn new(kind: PoolKind, limit: usize) -> Self {
        let bytes = kind.bytes(limit);
        let share_bytes = match kind {
            PoolKind::Calls => bytes / 4 * 3,
            // The writes in flight determine how long a batch takes through the write pipeline, and all other writes
            // wait for that batch. One connection therefore gets only a small share.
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

/// The metrics of the memory budget. Each is labelled with the pool's name.
pub(crate) struct BudgetMetrics {
    pub wait_seconds: HistogramVec,
    pub refusals: IntCounterVec,
    pub closed_connections: IntCounterVec,
}

/// The capacity and current usage of one pool, in bytes.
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
    /// Wakes the task that monitors memory shortages, when a call had to wait for memory or was rejected.
    shortage: Notify,
    /// Held by a write that compares or deletes many keys, so that such writes run one at a time.
    wide_write: Arc<tokio::sync::Mutex<()>>,
    metrics: Option<BudgetMetrics>,
}

impl Budget {
    /// Creates the memory budget and its pools. `limit` is the memory limit of the whole process, in bytes.
    pub fn new(limit: usize, metrics: Option<BudgetMetrics>) -> Arc<Self> {
        for (metrics, pool) in metrics.iter().flat_map(|metrics| PoolKind::ALL.map(|pool| (metrics, pool))) {
            // Create each time series at startup, so that Prometheus can compute a rate for its first increase.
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

    /// Returns the maximum memory that one request can get. A request that is larger than its pool runs alone.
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
