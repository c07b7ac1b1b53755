//! Derives the options of the pipeline stages from the configuration.

use std::sync::Arc;

use crate::api::front::listener::ConnectionOptions;
use crate::base::budget::{Budget, BudgetMetrics};
use crate::base::memory;
use crate::config::Config;
use crate::pipeline::consensus::LoopOptions;
use crate::pipeline::persist::{PersistMetrics, PersistOptions};
use crate::pipeline::watch::{HubLimits, HubOptions};
use crate::storage;
use crate::telemetry::metrics::Metrics;

/// Sets the memory limit of this process, and returns it. Queues and caches that are created afterwards derive their
/// sizes from it.
pub fn set_memory_limit(config: &Config) -> usize {
    let available = storage::available_memory();
    let bytes = config.memory_limit.unwrap_or(available);
    if bytes > available {
        tracing::warn!(bytes, available, "--memory-limit exceeds the container's or machine's memory");
    }
    let bytes = usize::try_from(bytes).unwrap_or(usize::MAX).min(usize::MAX / 2);
    memory::set_limit(bytes);
    bytes
}

pub fn budget(metrics: &Metrics) -> Arc<Budget> {
    let counters = BudgetMetrics {
        wait_seconds: metrics.memory_wait_seconds.clone(),
        refusals: metrics.memory_refusals.clone(),
        closed_connections: metrics.memory_closed_connections.clone(),
    };
    let budget = Budget::new(memory::part(1, usize::MAX / 2), Some(counters));
    metrics.set_budget(&budget);
    budget
}

pub fn connection_options(config: &Config) -> ConnectionOptions {
    ConnectionOptions {
        max_concurrent_streams: config.listen.max_concurrent_streams,
        keepalive_interval: config.listen.keepalive_interval,
        keepalive_timeout: config.listen.keepalive_timeout,
    }
}

pub fn hub_options(config: &Config) -> HubOptions {
    HubOptions { progress_interval: config.progress_notify_interval, limits: HubLimits::DEFAULT }
}

pub fn loop_options(config: &Config) -> LoopOptions {
    LoopOptions {
        tick: config.raft.heartbeat,
        election_timeout: config.raft.election_timeout,
        skip_first_timeout: config.raft.skip_first_timeout,
        catch_up_entries: config.raft.catch_up_entries,
        max_request_bytes: config.limits.max_request_bytes,
        request_timeout: config.raft.request_timeout(),
    }
}

pub fn persist_options(config: &Config) -> PersistOptions {
    PersistOptions {
        batch_interval: config.storage.batch_interval,
        small_batch_interval: config.storage.small_batch_interval,
        compaction_batch: config.storage.compaction_batch,
        compaction_pause: config.storage.compaction_pause,
    }
}

/// Returns the metrics of the store stage. This is public for tests that connect the stages themselves.
pub fn persist_metrics(metrics: &Metrics) -> PersistMetrics {
    PersistMetrics {
        write_seconds: metrics.store_write_seconds.clone(),
        flush_seconds: metrics.store_flush_seconds.clone(),
        slice_milliseconds: metrics.compaction_pause_milliseconds.clone(),
        compaction_milliseconds: metrics.compaction_milliseconds.clone(),
        compacted_keys: metrics.compaction_keys.clone(),
        last_compaction: metrics.compaction_last.clone(),
        defragment_in_flight: metrics.defragment_in_flight.clone(),
    }
}
