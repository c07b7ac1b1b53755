//! Divides the process's file descriptors between the store and client connections.

/// Returns how many block files the store may keep open if the process may have `limit` file descriptors.
pub(crate) fn for_store(limit: usize) -> usize {
    (limit / 128).max(112)
}
