//! The order of the work between batches: compaction, defragmentation, the cleaner, and the verification of the data.

use std::time::{Duration, Instant};

use super::{Error, FULL_DISK_PAUSE, MIN_COMPACTION_PAUSE, Mailbox, Persist, PersistOptions};
use crate::config::UNPACED_COMPACTION_BATCH;
use crate::state::mvcc;
use crate::storage;

impl Persist {
    /// Whether there is work that frees space, and that no reader blocks.
    pub(super) fn has_background_work(&self) -> bool {
        self.is_removing() || self.is_cleaning || self.is_defragment_requested()
    }

    fn is_defragment_requested(&self) -> bool {
        !self.defrag_callers.is_empty() || !self.queued_defrags.is_empty()
    }

    /// The options for the next slice. As in etcd, the operator's compaction pace must not slow a defragmentation. That
    /// waits for a sweep, so pacing is automatic until it has finished.
    pub(super) fn paced_options(&self, options: &PersistOptions) -> PersistOptions {
        if !self.is_defragment_requested() {
            return *options;
        }
        PersistOptions {
            compaction_batch: UNPACED_COMPACTION_BATCH,
            compaction_pause: Duration::ZERO,
            ..*options
        }
    }

    /// Whether a compaction runs that no reader blocks.
    pub(super) fn is_removing(&self) -> bool {
        self.compaction.as_ref().is_some_and(|compaction| !compaction.waits())
    }

    /// Runs one slice of the work between batches. A compaction continues for `turn`, unless the operator sets its pace.
    pub(super) fn run_background_burst(
        &mut self,
        mailbox: &Mailbox,
        options: &PersistOptions,
        duration: Duration,
    ) -> Result<(), Error> {
        let end = Instant::now() + duration;
        self.run_background_slice(mailbox, options)?;
        while self.paced_options(options).compaction_pause.is_zero()
            && self.is_removing()
            && Instant::now() < end
        {
            mailbox.pause(MIN_COMPACTION_PAUSE);
            self.run_background_slice(mailbox, options)?;
        }
        Ok(())
    }

    pub(crate) fn begin_next_compaction(&mut self) {
        // A resumed sweep copies much and frees little, so it must not delay the compaction that relieves a full disk.
        let is_preempted =
            || self.is_resumed && self.next_compaction.is_some() && self.store.is_nearly_full();
        if (self.compaction.is_none() || is_preempted())
            && let Some(revision) = self.next_compaction.take().or_else(|| self.due_sweep())
        {
            self.begin_compaction(revision);
        }
    }

    /// Spends the pause before the next attempt on a full disk with freeing space.
    pub(super) fn wait_for_space(
        &mut self,
        mailbox: &Mailbox,
        options: &PersistOptions,
    ) -> Result<(), Error> {
        let end = Instant::now() + FULL_DISK_PAUSE;
        while Instant::now() < end && !mailbox.is_closed() {
            self.run_background_slice(mailbox, options)?;
            let remaining = end.saturating_duration_since(Instant::now());
            mailbox.pause(if self.has_background_work() { MIN_COMPACTION_PAUSE } else { remaining });
        }
        Ok(())
    }

    /// Runs one slice of the work between batches.
    fn run_background_slice(&mut self, mailbox: &Mailbox, options: &PersistOptions) -> Result<(), Error> {
        self.progress.store_thread.start_task();
        self.store.check_reads()?;
        self.slice_pause = Duration::ZERO;
        match self.step_compaction(self.paced_options(options).compaction_batch) {
            Err(
                Error::Store(storage::Error::Full { .. })
                | Error::Compaction(mvcc::Error::Storage(storage::Error::Full { .. })),
            ) => {
                // A defragmentation may free the space that the compaction lacks.
                self.begin_defragment(self.reader.compacted());
                mailbox.pause(FULL_DISK_PAUSE);
            }
            stepped => stepped?,
        }
        // The cleaner waits for the verification, so that gets a step even if one compaction follows another.
        if !self.is_compacting() && !self.progress.disk_full() {
            self.step_verification()?;
        }
        self.begin_next_compaction();
        self.step_defragment()?;
        self.step_cleaner()?;
        let is_idle = !self.is_compacting() && self.defrag_callers.is_empty() && !self.progress.disk_full();
        if is_idle && self.scrub.due <= Instant::now() {
            self.scrub.step(&*self.store, &|| self.progress.store_thread.start_task())?;
        }
        Ok(())
    }

    /// Compactions and defragmentations run the cleaner themselves. Otherwise it takes half of the time while clients write.
    fn step_cleaner(&mut self) -> Result<(), storage::Error> {
        self.is_cleaning = false;
        if self.is_removing() || !self.defrag_callers.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        self.is_cleaning = match self.store.clean() {
            Err(storage::Error::Full { .. }) => false,
            cleaned => cleaned?,
        };
        self.slice_pause = if self.has_recent_writes() { started.elapsed() } else { MIN_COMPACTION_PAUSE };
        Ok(())
    }
}
