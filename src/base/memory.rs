//! The memory limit of the process, from which queues and caches derive their sizes. See docs/internals/memory.md.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The process's memory limit in bytes, or zero until a server starts. Tools and simulations set no limit, so their
/// queue sizes do not depend on the machine.
static LIMIT: AtomicUsize = AtomicUsize::new(0);

pub(crate) fn set_limit(bytes: usize) {
    LIMIT.store(bytes, Ordering::Relaxed);
}

pub(crate) fn limit() -> Option<usize> {
    Some(LIMIT.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
}

/// Returns the memory limit divided by `parts`, but at most `max_bytes`. Without a limit, returns `max_bytes`.
pub(crate) fn part(parts: usize, max_bytes: usize) -> usize {
    limit().map_or(max_bytes, |limit| max_bytes.min(limit / parts))
}
