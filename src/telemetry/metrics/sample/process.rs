//! The resource usage of this process, as the operating system reports it.

use super::super::Metrics;
use super::signed;
use crate::base::system;

pub(super) fn sample(metrics: &Metrics) {
    let Some(usage) = system::process_usage() else { return };
    metrics.fd_used.set(signed(usage.open_files));
    metrics.process_open_files.set(signed(usage.open_files));
    metrics.fd_limit.set(signed(usage.max_open_files));
    metrics.process_max_files.set(signed(usage.max_open_files));
    metrics.process_max_virtual_memory.set(usage.max_virtual_bytes as f64);
    metrics.process_cpu_seconds.inc_by((usage.cpu_seconds - metrics.process_cpu_seconds.get()).max(0.0));
    metrics.process_virtual_memory.set(signed(usage.virtual_bytes));
    metrics.process_memory.set(signed(usage.resident_bytes));
    metrics.process_start.set(usage.start_time);
}
