//! Raft snapshots, which contain the whole replicated state after one log entry. A member sends one to a peer that
//! needs entries already removed from the raft log. This module defines the snapshot format and its validation, and
//! depends on neither the network nor raft.
//!
//! `apply` creates a [`SnapshotSource`], which is read in chunks while writes continue. The receiver writes the chunks
//! into a *staged* store, a new one that nothing depends on yet, and passes the recovered state to `apply`.
//!
//! A snapshot contains logical data: the changes that compactions kept, and the rows of every table. It does not depend
//! on how far a store has removed compacted changes. Two members at the same entry send the same data, except for the
//! announced size and, in a large store, the hashes of unfinished compactions.

mod export;
mod format;
mod import;
mod verify;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(test)]
pub(crate) use export::Chunks;
pub use export::SnapshotSource;
pub use format::MAX_CHUNK_BYTES;
pub use import::{Importer, IncomingSnapshot, ReceivedSnapshot};
pub use verify::{CheckedSnapshot, SnapshotVerifier};

use crate::base::ids::{LogPosition, Revision};
use crate::state::mvcc::{self, WriteBuffer};
use crate::storage::{self, Store};

/// Why a snapshot cannot be sent or received.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another snapshot is in progress. Snapshots are received and installed one at a time.
    #[error("another snapshot is being received or installed")]
    Busy,
    /// The received data is incomplete or differs from what was sent. All of it is discarded.
    #[error("the received snapshot is damaged: {0}")]
    Damaged(String),
    /// The receiver was too slow, so the snapshot's protection from compaction expired and its data may have been
    /// removed.
    #[error(
        "the receiver read the snapshot too slowly; while the history is being compacted, a transfer needs at least \
         1 MiB/s"
    )]
    Expired,
    /// The store lacks changes that the index lists. `named` is the number in the index.
    #[error("the store has only {found} of the {named} changes in the snapshot")]
    Incomplete { named: u64, found: u64 },
    /// A change or row exceeds the record size that receivers accept.
    #[error("a change of {bytes} bytes is too large to be sent")]
    TooLarge { bytes: usize },
    #[error("cannot start the thread that builds the index: {0}")]
    Thread(std::io::Error),
    #[error(transparent)]
    DataDir(#[from] crate::storage::datadir::Error),
    #[error(transparent)]
    Store(#[from] storage::Error),
    #[error(transparent)]
    Keyspace(#[from] mvcc::Error),
}

impl Error {
    /// Returns the message for a failure to receive a snapshot from the leader. It is also sent to the leader, which
    /// logs it.
    pub(crate) fn receive_failure_message(&self) -> String {
        match self {
            // Do not suggest `etcdctl defrag`, because a member serves no clients until it has caught up.
            Self::Store(storage::Error::Full { .. }) => format!(
                "{self}; expand the volume of the receiving member, or stop that member, and reclaim unused space \
                 in its old store with decklog utl defrag --data-dir DIR"
            ),
            Self::Damaged(detail) if detail == import::INCOMPLETE => {
                "the sender aborted the snapshot; check its log".to_owned()
            }
            _ => self.to_string(),
        }
    }
}

/// The data that the store thread needs to install a received snapshot.
pub struct StoreSwap {
    pub write_buffer: WriteBuffer,
    pub position: LogPosition,
    pub compacted: Revision,
    pub compaction_is_open: bool,
    pub staged_store: StagedStore,
}

/// The new store that an incoming snapshot is written to. Only one exists at a time, from the first chunk until it is
/// installed or discarded. Dropping it discards the store, unless `keep_files` was called because the WAL depends on
/// it. In that case, its files remain for the next startup, and no other snapshot can be received.
pub struct StagedStore {
    pub store: Arc<dyn Store>,
    keeps_files: AtomicBool,
    /// Whether a store for an incoming snapshot exists, which limits receiving to one snapshot at a time. All clones of
    /// an importer share this flag.
    is_busy: Arc<AtomicBool>,
}

impl StagedStore {
    fn create(
        is_busy: &Arc<AtomicBool>,
        store: impl FnOnce() -> Result<Arc<dyn Store>, storage::Error>,
    ) -> Result<Self, Error> {
        if is_busy.swap(true, Ordering::AcqRel) {
            return Err(Error::Busy);
        }
        let store = store().inspect_err(|_| is_busy.store(false, Ordering::Release))?;
        Ok(Self { store, keeps_files: AtomicBool::new(false), is_busy: is_busy.clone() })
    }

    /// Keeps the store even when this value is dropped.
    pub fn keep_files(&self) {
        self.keeps_files.store(true, Ordering::Release);
    }

    /// Makes this the store that startup opens, and allows the next snapshot to be received.
    ///
    /// # Errors
    /// I/O errors. After `Full`, the call can be retried.
    pub fn activate(&self) -> Result<(), storage::Error> {
        self.keep_files();
        self.store.activate()?;
        self.is_busy.store(false, Ordering::Release);
        Ok(())
    }
}

impl Drop for StagedStore {
    fn drop(&mut self) {
        if !self.keeps_files.load(Ordering::Acquire) {
            self.store.discard();
            self.is_busy.store(false, Ordering::Release);
        }
    }
}
