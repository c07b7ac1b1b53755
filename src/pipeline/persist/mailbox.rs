//! The queue from `apply` to the store thread. Batches are merged while the store is busy. The queue is bounded in
//! bytes, so `apply` blocks when the store is far behind.

use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::PersistOptions;
use crate::base::ids::Revision;
use crate::base::memory;
use crate::state::snapshot::StoreSwap;
use crate::storage::{StoreBatch, Table};

/// `apply` blocks while the changes queued for the store exceed this many bytes.
const MAX_WAITING_BYTES: usize = 64 << 20;
/// Once the changes queued for the store exceed this many bytes, they are written without waiting for the batch
/// interval.
const LARGE_BATCH_BYTES: usize = 8 << 20;
/// Up to this many bytes, the changes queued for the store wait for the longer `small_batch_interval`. The fixed cost
/// of a write equals that of many small changes.
const SMALL_BATCH_BYTES: usize = 1 << 20;
/// When the disk is nearly full, queued changes above this many bytes are written immediately, and block `apply`.
const REDUCED_LIMIT_BYTES: usize = 512 << 10;
/// The memory that the store needs to write one row. It copies a page per row, and frees no copy until the batch ends.
const WRITTEN_ROW_BYTES: usize = 1536;

pub(super) type DefragmentReply = oneshot::Sender<Result<(), String>>;

/// The work queued for the store thread.
#[derive(Default)]
pub struct Mailbox {
    waiting: Mutex<Queued>,
    /// Signals new work, or that the mailbox was closed.
    filled: Condvar,
    /// Signals that the merged batch was taken.
    emptied: Condvar,
}

#[derive(Default)]
struct Queued {
    /// A received snapshot to install. It is handled before `batch`, which belongs to the new store.
    install: Option<StoreSwap>,
    batch: Option<StoreBatch>,
    bytes: usize,
    /// The number of rows in the batch, excluding `Table::Meta`. Nearly every batch updates the same few meta rows, and
    /// only the last value of each is written.
    rows: usize,
    /// When the oldest of the merged batches arrived.
    oldest_arrival: Option<Instant>,
    compact: Option<Revision>,
    defragment: Vec<DefragmentReply>,
    /// Whether the disk is nearly full, which lowers the size limits.
    is_nearly_full: bool,
    closed: bool,
}

impl Queued {
    fn is_large(&self) -> bool {
        self.exceeds(memory::part(128, LARGE_BATCH_BYTES))
    }

    /// Checks whether the queued changes may wait for the longer write interval that applies to small batches. A batch
    /// with a compaction may not, because compacted changes can be removed only after it is written.
    fn is_small(&self) -> bool {
        self.bytes <= SMALL_BATCH_BYTES && self.compact.is_none()
    }

    fn is_full(&self) -> bool {
        self.exceeds(memory::part(64, MAX_WAITING_BYTES))
    }

    fn exceeds(&self, memory_bytes: usize) -> bool {
        let row_bytes = self.rows * WRITTEN_ROW_BYTES;
        match self.is_nearly_full {
            true => self.bytes > REDUCED_LIMIT_BYTES || row_bytes > memory_bytes,
            false => self.bytes + row_bytes > memory_bytes,
        }
    }
}

/// The work that the store thread takes from the mailbox at once.
#[derive(Default)]
pub struct StoreWork {
    pub install: Option<StoreSwap>,
    pub batch: Option<StoreBatch>,
    pub compact: Option<Revision>,
    pub defragment: Vec<DefragmentReply>,
}

impl Mailbox {
    /// Checks whether `put` would block.
    pub(crate) fn is_full(&self) -> bool {
        self.waiting.lock().is_full()
    }

    /// Merges `batch` into the queued batch, blocking while the mailbox is full. `compact` is the revision of the
    /// compaction that `batch` contains, if any.
    pub fn put(&self, batch: StoreBatch, compact: Option<Revision>) {
        let mut waiting = self.waiting.lock();
        while waiting.is_full() && !waiting.closed {
            self.emptied.wait(&mut waiting);
        }
        let was_small = waiting.is_small();
        waiting.bytes += bytes_of(&batch);
        waiting.rows += batch.tables.iter().filter(|write| write.table != Table::Meta).count();
        waiting.compact = compact.or(waiting.compact);
        match &mut waiting.batch {
            Some(merged) => {
                merged.applied = batch.applied;
                merged.changes.extend(batch.changes);
                merged.tables.extend(batch.tables);
            }
            None => {
                waiting.batch = Some(batch);
                waiting.oldest_arrival = Some(Instant::now());
                self.filled.notify_one();
            }
        }
        if waiting.is_large() || was_small && !waiting.is_small() {
            self.filled.notify_one();
        }
    }

    /// Queues the switch to the store of a received snapshot. The queued batch is dropped, because the new store
    /// already contains its changes.
    ///
    /// # Panics
    /// If another snapshot is still queued. A snapshot is received only after the previous one is installed.
    pub fn install(&self, store_swap: StoreSwap) {
        let mut waiting = self.waiting.lock();
        (waiting.batch, waiting.oldest_arrival, waiting.compact) = (None, None, None);
        (waiting.bytes, waiting.rows) = (0, 0);
        let previous = waiting.install.replace(store_swap);
        assert!(previous.is_none(), "snapshots are installed one after the other");
        self.emptied.notify_all();
        self.filled.notify_one();
    }

    pub(super) fn has_store_swap(&self) -> bool {
        self.waiting.lock().install.is_some()
    }

    /// Requests a defragmentation. The receiver gets its result.
    pub fn defragment(&self) -> oneshot::Receiver<Result<(), String>> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.lock().defragment.push(sender);
        self.filled.notify_one();
        receiver
    }

    /// Lowers the queue's size limits while the disk is nearly full. Queued changes are already committed, so they must
    /// fit into the space that the store has reserved for them if the disk fills up.
    pub(super) fn set_nearly_full(&self, is_nearly_full: bool) {
        self.waiting.lock().is_nearly_full = is_nearly_full;
    }

    /// Takes the queued defragmentation requests, and leaves all other work.
    pub(super) fn take_defragment(&self) -> Vec<DefragmentReply> {
        std::mem::take(&mut self.waiting.lock().defragment)
    }

    /// Closes the mailbox. The store still writes the waiting batch. All waiting threads wake up.
    pub fn close(&self) {
        self.waiting.lock().closed = true;
        self.filled.notify_all();
        self.emptied.notify_all();
    }

    pub fn is_closed(&self) -> bool {
        self.waiting.lock().closed
    }

    /// Waits up to `timeout` for work: a batch that is due or large, a received snapshot, or a defragmentation. Returns
    /// empty work on timeout, and `None` once the mailbox is closed and empty.
    pub(super) fn take(&self, options: &PersistOptions, timeout: Duration) -> Option<StoreWork> {
        let deadline = Instant::now() + timeout;
        let mut waiting = self.waiting.lock();
        loop {
            if waiting.closed {
                let is_empty = waiting.batch.is_none() && waiting.install.is_none();
                return (!is_empty).then(|| self.take_all(&mut waiting));
            }
            let now = Instant::now();
            let interval =
                if waiting.is_small() { options.small_batch_interval } else { options.batch_interval };
            let due = waiting.oldest_arrival.map(|since| since + interval);
            let is_due = due.is_some_and(|due| due <= now) || waiting.is_large();
            if is_due || waiting.install.is_some() || !waiting.defragment.is_empty() {
                return Some(self.take_all(&mut waiting));
            }
            if deadline <= now {
                return Some(StoreWork::default());
            }
            let until = due.map_or(deadline, |due| due.min(deadline));
            self.filled.wait_until(&mut waiting, until);
        }
    }

    /// Takes all work without waiting, so that a simulation can drive the store.
    #[cfg(test)]
    pub fn take_now(&self) -> StoreWork {
        self.take_all(&mut self.waiting.lock())
    }

    /// Sleeps for `time`, or until the mailbox is closed.
    pub(super) fn pause(&self, time: Duration) {
        let mut waiting = self.waiting.lock();
        let until = Instant::now() + time;
        while !waiting.closed && !self.filled.wait_until(&mut waiting, until).timed_out() {}
    }

    fn take_all(&self, waiting: &mut Queued) -> StoreWork {
        self.emptied.notify_all();
        (waiting.bytes, waiting.rows) = (0, 0);
        waiting.oldest_arrival = None;
        StoreWork {
            install: waiting.install.take(),
            batch: waiting.batch.take(),
            compact: waiting.compact.take(),
            defragment: std::mem::take(&mut waiting.defragment),
        }
    }
}

pub(super) fn bytes_of(batch: &StoreBatch) -> usize {
    let changes: usize = batch.changes.iter().map(|change| change.pair.len() + 64).sum();
    let tables: usize = batch
        .tables
        .iter()
        .map(|write| write.key.len() + write.value.as_ref().map_or(0, Bytes::len) + 64)
        .sum();
    changes + tables
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::TableWrite;

    fn rows(table: Table, count: u64) -> StoreBatch {
        let row = |id: u64| TableWrite {
            table,
            key: id.to_be_bytes().to_vec().into(),
            value: Some(vec![0; 16].into()),
        };
        StoreBatch { tables: (0..count).map(row).collect(), ..StoreBatch::default() }
    }

    #[test]
    fn the_value_of_a_row_counts() {
        let mut batch = rows(Table::Auth, 1);
        batch.tables[0].value = Some(vec![0; 2 * REDUCED_LIMIT_BYTES].into());
        let mailbox = Mailbox::default();
        mailbox.set_nearly_full(true);
        mailbox.put(batch, None);
        assert!(mailbox.is_full());
    }

    #[test]
    fn rows_of_leases_count_at_their_cost_in_the_engine() {
        for (table, is_full) in [(Table::Lease, true), (Table::Meta, false)] {
            let mailbox = Mailbox::default();
            mailbox.put(rows(table, 50_000), None);
            assert_eq!(mailbox.is_full(), is_full, "{table:?}");
        }
    }
}
