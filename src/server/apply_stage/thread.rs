//! The apply thread. It waits for *deliveries* of committed entries from consensus, and merges them into apply batches.
//! While it sleeps, the consensus thread may apply a batch itself, which saves a wake-up. A lock ensures that only one
//! thread uses the stage at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{ApplyStage, capture, send_snapshot};
use crate::base::inbox::{Receiver, WaitResult};
use crate::pipeline::consensus::{Committed, CommittedEntry, DirectApply};
use crate::server::apply_batch::Error;

/// An apply batch takes in further queued entries only while it has fewer than this number.
const MAX_ENTRIES_PER_BATCH: usize = 512;
/// An apply batch takes in no further entries that would bring it above this size. The store's queue accepts a batch of
/// any size, so each later stage would otherwise hold another copy of the backlog of a member that is catching up.
const MAX_BYTES_PER_BATCH: usize = 2 << 20;
/// The pause between the empty apply batches that keep pruning the key index after a compaction.
const PRUNE_PAUSE: Duration = Duration::from_millis(1);

pub struct ApplyThread {
    committed: Receiver<Committed>,
    shared: Arc<Mutex<SharedStage>>,
}

struct SharedStage {
    stage: ApplyStage,
    /// Whether the apply thread has nothing to do until more entries are queued. Only then may the consensus thread
    /// apply a batch.
    is_idle: bool,
    /// The error of a batch that the consensus thread applied. The apply thread exits with it.
    failure: Option<Error>,
}

impl ApplyThread {
    pub fn new(stage: ApplyStage, committed: Receiver<Committed>) -> Self {
        Self { committed, shared: Arc::new(Mutex::new(SharedStage { stage, is_idle: false, failure: None })) }
    }

    /// Returns the callback with which the consensus thread applies a batch itself. It holds only a weak reference to
    /// the stage.
    pub fn direct_apply(&self) -> DirectApply {
        let shared = Arc::downgrade(&self.shared);
        Box::new(move |entries| match shared.upgrade().as_deref().and_then(Mutex::try_lock) {
            Some(mut shared) => shared.try_apply_batch(entries),
            None => Some(entries),
        })
    }

    /// Runs until consensus has stopped and every committed entry is applied.
    ///
    /// # Errors
    /// See `Error`.
    pub fn run(&mut self) -> Result<(), Error> {
        let (mut deliveries, mut shared) = (VecDeque::new(), self.shared.lock());
        shared.stage.observer.start();
        shared.stage.progress.apply_thread.register();
        loop {
            let until = shared.stage.applier.is_pruning().then(|| Instant::now() + PRUNE_PAUSE);
            shared.is_idle = until.is_none();
            drop(shared);
            let result = self.committed.take(&mut deliveries, until);
            shared = self.shared.lock();
            shared.is_idle = false;
            shared.failure.take().map_or(Ok(()), Err)?;
            match result {
                WaitResult::Items => self.process_deliveries(&mut shared.stage, &mut deliveries)?,
                WaitResult::TimedOut => shared.stage.apply_batch(Vec::new(), false)?,
                WaitResult::Closed => break,
            }
        }
        shared.stage.observer.finish();
        Ok(())
    }

    fn process_deliveries(
        &self,
        stage: &mut ApplyStage,
        deliveries: &mut VecDeque<Committed>,
    ) -> Result<(), Error> {
        while let Some(first) = deliveries.pop_front() {
            match first {
                Committed::Entries(entries) => {
                    let entries = fill_batch(entries, deliveries);
                    stage.apply_batch(entries, !deliveries.is_empty() || !self.committed.is_empty())?;
                }
                Committed::Install(install) => stage.install(install),
                Committed::TakeSnapshot(member) => {
                    stage.peers.offer_snapshot(&stage.consensus, member, capture(&stage.applier));
                }
                Committed::ProvideSnapshot(reply) => send_snapshot(reply, || capture(&stage.applier)),
            }
        }
        Ok(())
    }
}

impl SharedStage {
    /// Applies `entries` on the consensus thread if possible. Returns them unapplied if the apply thread is busy, if
    /// earlier entries are still in its queue, or if the store's queue is full and would block.
    ///
    /// After applying them, returns `None`, or an empty list to wake the apply thread for pruning or a failure.
    fn try_apply_batch(&mut self, entries: Vec<CommittedEntry>) -> Option<Vec<CommittedEntry>> {
        let next = self.stage.applier.position().index.0 + 1;
        let is_next = entries.first().is_some_and(|entry| entry.position.index.0 == next);
        if !self.is_idle || !is_next || self.stage.mailbox.is_full() {
            return Some(entries);
        }
        self.failure = self.stage.apply_batch(entries, false).err();
        self.is_idle = self.failure.is_none() && !self.stage.applier.is_pruning();
        (!self.is_idle).then(Vec::new)
    }
}

/// Moves the entries of the following deliveries into `entries`, until the apply batch is full.
fn fill_batch(mut entries: Vec<CommittedEntry>, deliveries: &mut VecDeque<Committed>) -> Vec<CommittedEntry> {
    let bytes_of = |entries: &[CommittedEntry]| entries.iter().map(|entry| entry.data.len()).sum::<usize>();
    let mut bytes = bytes_of(&entries);
    while entries.len() < MAX_ENTRIES_PER_BATCH
        && let Some(Committed::Entries(more)) = deliveries.front_mut()
    {
        bytes += bytes_of(more);
        if bytes > MAX_BYTES_PER_BATCH {
            break;
        }
        entries.append(more);
        deliveries.pop_front();
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::LogPosition;
    use crate::pipeline::consensus::Replies;

    #[test]
    fn a_batch_is_limited_by_entries_and_bytes() {
        for (bytes, taken) in
            [(1, MAX_ENTRIES_PER_BATCH), (MAX_BYTES_PER_BATCH / 4, 4), (MAX_BYTES_PER_BATCH + 1, 1)]
        {
            let (position, data) = (LogPosition::default(), bytes::Bytes::from(vec![0; bytes]));
            let delivery =
                || vec![CommittedEntry { position, data: data.clone(), replies: Replies::default() }];
            let mut deliveries = (1..1000).map(|_| Committed::Entries(delivery())).collect();
            assert_eq!(
                (fill_batch(delivery(), &mut deliveries).len(), deliveries.len()),
                (taken, 1000 - taken)
            );
        }
    }
}
