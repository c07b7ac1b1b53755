//! How the store and the clients' connections share the file descriptors of the process.

/// The block files that a store keeps open, if the process may have `limit` descriptors.
pub(crate) fn for_store(limit: usize) -> usize {
    (limit / 128).max(112)
}
