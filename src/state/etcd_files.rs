//! etcd's database file, which is also the format of a snapshot. bbolt, the storage engine of etcd, defines it.
//! This module knows neither the network nor Decklog's data directories.

mod bbolt;
mod export;
mod restore;
mod status;

use std::io;

pub use export::Export;
pub(crate) use export::STORAGE_VERSION;
pub use restore::Restore;
pub use status::{SnapshotStatus, check_digest};

/// An error in a file of etcd.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
    #[error("{path} is not an etcd snapshot: {detail}")]
    Damaged { path: String, detail: String },
    #[error("snapshot missing hash but --skip-hash-check=false")]
    NoDigest,
    #[error("expected sha256 {expected:?}, got {found:?}")]
    WrongDigest { expected: [u8; 32], found: [u8; 32] },
    #[error(transparent)]
    Snapshot(#[from] crate::state::snapshot::Error),
}
