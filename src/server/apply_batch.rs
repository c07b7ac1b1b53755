//! Runs one *apply batch*: applies committed entries, publishes the result, and only then sends the replies. This
//! module enforces that order. It has no thread and never waits for input, so that a simulation can drive it.

use std::time::Instant;

use crate::base::ids::Revision;
use crate::base::reply_queue::Outbox;
use crate::pipeline::apply::{self, Applier, CommandObserver};
use crate::pipeline::consensus::{CommittedEntry, Install, Progress, Replies};
use crate::pipeline::persist::Mailbox;
use crate::pipeline::watch::HubInput;
use crate::state::command::CommandResult;
use crate::state::mvcc::Change;
use crate::storage::datadir::{self, Format};
use crate::telemetry::metrics::Metrics;

/// An idle apply thread delivers up to this many changes to watchers itself, which saves waking the watch thread.
const MAX_DIRECT_CHANGES: usize = 8;
/// An apply batch publishes early once this many rows of the tables outside the key space, such as leases, have
/// changed. A lease takes a few bytes in the raft log, but a hundred times as much in a store batch. A member that is
/// catching up would otherwise put all its leases into one store batch.
const MAX_CHANGED_ROWS: usize = 1000;

/// One apply batch, or one snapshot installation. It borrows the state machine, and everything that receives the
/// results.
pub struct ApplyBatch<'a> {
    pub applier: &'a mut Applier,
    pub mailbox: &'a Mailbox,
    pub hub: &'a mut HubInput,
    pub outbox: &'a mut Outbox,
    pub progress: &'a Progress,
    pub metrics: &'a Metrics,
    /// The on-disk format version of the data directory, or `None` if the store is not in a data directory.
    pub format: Option<&'a Format>,
    /// Whether more work is already queued for the next apply batch.
    pub more_is_queued: bool,
}

/// An error after which applying further entries would be unsafe: the process must stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Apply(#[from] apply::Error),
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
}

impl ApplyBatch<'_> {
    /// Replaces the state with a received snapshot. All earlier entries must already be applied and published.
    pub fn install(self, install: Install) {
        assert_eq!(
            install.snapshot.position(),
            install.position,
            "the snapshot and its raft message name the same entry"
        );
        self.metrics.installing_snapshots.set(1);
        let store_swap = self.applier.install(*install.snapshot);
        self.progress.set_applied(install.position);
        self.hub.installed(self.applier.revision());
        self.mailbox.install(store_swap);
        self.progress.reply_to_granted_readers(self.outbox);
        self.outbox.send();
        self.metrics.installing_snapshots.set(0);
    }

    /// Applies entries, publishes the result and sends the replies. `observer` is called before and after each command.
    pub(crate) fn apply(
        mut self,
        entries: Vec<CommittedEntry>,
        observer: &mut impl CommandObserver,
    ) -> Result<(), Error> {
        let is_idle = entries.len() == 1 && !self.more_is_queued;
        let mut pending_replies: Vec<(Replies, Vec<CommandResult>)> = Vec::with_capacity(entries.len());
        for (index, entry) in entries.into_iter().enumerate() {
            if index > 0 && self.applier.changed_row_count() >= MAX_CHANGED_ROWS {
                self.publish_early()?;
            }
            if entry.replies.are_closed() {
                self.applier.apply_without_caller(entry.position, &entry.data, observer)?;
                continue;
            }
            let outcomes = self.applier.apply(entry.position, &entry.data, observer)?;
            pending_replies.push((entry.replies, outcomes));
        }
        let (revision, changes) = self.publish()?;
        let mut undelivered = Some(changes).filter(|changes| !changes.is_empty());
        if let Some(changes) = undelivered.take_if(|changes| !is_idle || changes.len() > MAX_DIRECT_CHANGES) {
            self.hub.publish(revision, changes);
        }
        for (replies, outcomes) in pending_replies {
            replies.respond(outcomes, self.outbox);
        }
        self.progress.reply_to_granted_readers(self.outbox);
        match undelivered {
            Some(changes) => self.hub.deliver(self.outbox, revision, changes).map_err(apply::Error::from)?,
            None => self.outbox.send(),
        }
        Ok(())
    }

    /// Publishes the entries applied so far, in the middle of an apply batch. Blocks if the store is behind. The
    /// replies are still sent at the end of the batch.
    fn publish_early(&mut self) -> Result<(), Error> {
        let (revision, changes) = self.publish()?;
        if !changes.is_empty() {
            self.hub.publish(revision, changes);
        }
        Ok(())
    }

    /// Makes the applied entries visible to readers, and queues them for the store. This must precede replies and watch
    /// events, so that a client can read every change that it learns of. Returns the new revision and the changes for
    /// watchers.
    fn publish(&mut self) -> Result<(Revision, Vec<Change>), Error> {
        if self.applier.is_pruning() {
            let started = Instant::now();
            self.applier.prune();
            let took = started.elapsed().as_secs_f64() * 1e3;
            self.metrics.index_compaction_pause_milliseconds.observe(took);
        }
        let published = self.applier.publish_unpruned();
        self.progress.set_applied(published.store_batch.applied);
        self.metrics.count_operations(&published.operations);
        if let Some(format) = self.format.filter(|_| self.applier.needed_release() > 0) {
            format.raise(self.applier.needed_release())?;
        }
        self.mailbox.put(published.store_batch, published.compacted);
        Ok((published.revision, published.changes))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use prost::Message;

    use super::*;
    use crate::base::ids::{LogIndex, LogPosition, Term};
    use crate::pipeline::watch::{HubLimits, HubOptions, connect};
    use crate::state::ReplicatedState;
    use crate::state::command::{Batch, Kind};
    use crate::storage::MemoryStore;
    use crate::wire::etcdserverpb::LeaseGrantRequest;

    #[test]
    fn many_leases_are_split_into_several_store_batches() {
        let with_backup: fn(&mut Applier) = Applier::start_recording_effects;
        for prepare in [|_: &mut Applier| (), with_backup] {
            assert_eq!(store_batches(prepare), [(2, 1000), (4, 1000), (5, 500)]);
        }
    }

    /// Applies five entries with 500 lease grants each. Returns the last applied index and the row count of each store
    /// batch.
    fn store_batches(prepare: fn(&mut Applier)) -> Vec<(u64, usize)> {
        let (state, _) = ReplicatedState::recover(Arc::new(MemoryStore::new())).expect("recovered");
        let options = HubOptions { progress_interval: Duration::from_secs(600), limits: HubLimits::DEFAULT };
        let (_thread, mut hub, _handle) = connect(state.keyspace.reader(), options);
        let entry = |index: i64| {
            let grant = |id| Kind::LeaseGrant(LeaseGrantRequest { id: 1000 * index + id, ttl: 60 }).into();
            let data =
                Batch { commands: (0..500).map(grant).collect(), ..Batch::default() }.encode_to_vec().into();
            let position = LogPosition { index: LogIndex(index.cast_unsigned()), term: Term(1) };
            CommittedEntry { position, data, replies: Replies::default() }
        };
        let mailbox = Mailbox::default();
        let mut applier = Applier::new(state, LogPosition::default());
        prepare(&mut applier);
        let apply_batch = ApplyBatch {
            applier: &mut applier,
            mailbox: &mailbox,
            hub: &mut hub,
            outbox: &mut Outbox::default(),
            progress: &Progress::default(),
            metrics: &Metrics::new(false),
            format: None,
            more_is_queued: false,
        };
        let mut taken = TakenBatches { mailbox: &mailbox, batches: Vec::new() };
        apply_batch.apply((1..=5).map(entry).collect(), &mut taken).expect("applied");
        taken.take();
        taken.batches
    }

    /// Empties the store's mailbox after each command.
    struct TakenBatches<'a> {
        mailbox: &'a Mailbox,
        batches: Vec<(u64, usize)>,
    }

    impl TakenBatches<'_> {
        fn take(&mut self) {
            self.batches.extend(
                self.mailbox.take_now().batch.map(|batch| (batch.applied.index.0, batch.tables.len())),
            );
        }
    }

    impl CommandObserver for TakenBatches<'_> {
        fn after(&mut self, _: &'static str, _: &CommandResult) {
            self.take();
        }
    }
}
