//! Schedules the store's background work between batches: compaction, defragmentation, reclaiming space in block files,
//! and data verification.

use std::time::{Duration, Instant};

use super::{Error, FULL_DISK_PAUSE, MIN_COMPACTION_PAUSE, Mailbox, Persist, PersistOptions};
use crate::config::UNPACED_COMPACTION_BATCH;
use crate::state::mvcc;
use crate::storage;

impl Persist {
    /// Checks whether there is space-freeing work that no reader blocks.
    pub(super) fn has_background_work(&self) -> bool {
        self.is_removing() || self.is_cleaning || self.is_defragment_requested()
    }

    fn is_defragment_requested(&self) -> bool {
        !self.defrag_callers.is_empty() || !self.queued_defrags.is_empty()
    }

    /// Returns the options for the next step of background work. As in etcd, the operator's compaction pacing must not
    /// slow a defragmentation. A defragmentation first waits for compacted changes to be removed, so the pacing flags
    /// are ignored while one is pending.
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

    /// Checks whether a compaction is running and not blocked by a reader that still pins an old revision.
    pub(super) fn is_removing(&self) -> bool {
        self.compaction.as_ref().is_some_and(|compaction| !compaction.waits())
    }

    /// Runs one step of background work. A running compaction then continues until `duration` has elapsed, unless the
    /// operator configured a pause between compaction steps.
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
        // Finishing an earlier compaction copies much and frees little, so on a nearly full disk a new compaction
        // replaces it.
        let is_preempted =
            || self.is_resumed && self.next_compaction.is_some() && self.store.is_nearly_full();
        if (self.compaction.is_none() || is_preempted())
            && let Some(revision) = self.next_compaction.take().or_else(|| self.due_sweep())
        {
            self.begin_compaction(revision);
        }
    }

    /// Waits before a write that failed on a full disk is retried, and runs background work meanwhile to free space.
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

    /// Runs one short step of each kind of background work that is due.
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
        // Space in block files cannot be reclaimed until the stored values are verified, so take a verification step
        // before starting the next compaction. Back-to-back compactions would otherwise starve the verification.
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

    /// Runs one step of the cleaner, which reclaims block file space, unless a compaction or defragmentation is already
    /// running it. While clients are writing, the cleaner gets half of the time.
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
