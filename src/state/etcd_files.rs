//! Reads and writes etcd's files: its WAL and its database, whose format is also that of a snapshot. The database is a
//! bbolt file, as bbolt is etcd's storage engine. This module depends on neither the network nor Decklog's data
//! directories.

mod bbolt;
mod cluster;
mod directory;
mod export;
pub mod fuzzing;
mod hash;
mod restore;
mod status;
mod v2_keys;
mod v2_store;
mod wal;

use std::io;
use std::path::Path;

pub(crate) use bbolt::database_bytes;
pub(crate) use cluster::minor_version;
pub(crate) use directory::{DirectoryError, StoppedEtcd, unwrap_entry, write_member};
pub use export::Export;
pub(crate) use export::STORAGE_VERSION;
pub(crate) use hash::hash_kv;
pub use restore::Restore;
pub use status::SnapshotStatus;
pub(crate) use status::checked_digest;
pub(crate) use v2_store::{members_in_v2_store, snapshot_metadata, v2_store};
pub(crate) use wal::EtcdWal;

/// An error in reading or writing one of etcd's files.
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

impl Error {
    fn io(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.display().to_string(), source }
    }
}
