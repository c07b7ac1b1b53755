//! Snapshots: the whole replicated state after one log entry. A member sends one to another that needs entries which
//! the log has already removed. This module owns the format of a snapshot and its checks. It knows neither network
//! nor raft.
//!
//! `apply` creates a [`SnapshotSource`], whose pieces are read while writes continue. The receiver writes them into a staged
//! store, and passes the recovered state to `apply`.
//!
//! A snapshot contains logical data: the changes that compactions left, and the rows of every table. It does not show
//! how far a store has removed compacted changes. Two members at the same entry send the same data, except for the
//! announced size, and for the hashes of unfinished compactions in a large store.

mod export;
mod format;
mod import;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use export::{Pieces, SnapshotSource};
pub use format::MAX_PIECE_BYTES;
pub use import::{Importer, IncomingSnapshot, ReceivedSnapshot};

use crate::base::ids::{LogPosition, Revision};
use crate::state::mvcc::{self, WriteBuffer};
use crate::storage::{self, Store};

/// Why a snapshot cannot be sent or received.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Snapshots are received and installed one at a time.
    #[error("another snapshot is being received or installed")]
    Busy,
    /// The received data is incomplete, or differs from what was sent. Nothing of it is kept.
    #[error("the received snapshot is damaged: {0}")]
    Damaged(String),
    /// The receiver was too slow. Compactions may already remove the data.
    #[error(
        "the receiver read the snapshot too slowly; while the history is being compacted, a transfer needs at least \
         1 MiB/s"
    )]
    Expired,
    /// The store lacks changes that the index names.
    #[error("the store has only {found} of the {named} changes in the snapshot")]
    Incomplete { named: u64, found: u64 },
    /// A change that every receiver would refuse.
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
    /// The text for a member that has failed to receive a snapshot from the leader. The leader logs it, too.
    pub(crate) fn receive_failure_message(&self) -> String {
        match self {
            // `etcdctl defrag` would not work, because a member serves no client before it has caught up.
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

/// The data that the store's thread needs to install a received snapshot.
pub struct StoreSwap {
    pub write_buffer: WriteBuffer,
    pub position: LogPosition,
    pub compacted: Revision,
    pub compaction_is_open: bool,
    pub staged_store: StagedStore,
}

/// The staged store that a snapshot is written into. Only one exists at a time, from the first piece until it is
/// installed or discarded. Dropping it discards the store, unless the log relies on it. In that case, its files stay
/// for the next start, and no other snapshot can begin.
pub struct StagedStore {
    pub store: Arc<dyn Store>,
    keeps_files: AtomicBool,
    /// Whether a staged store exists. All clones of an importer share it.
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

    /// Makes this store the one that a start opens. Then the next snapshot can be received.
    ///
    /// # Errors
    /// I/O errors. After `Full`, the call can be repeated.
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
