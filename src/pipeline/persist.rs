//! The pipeline stage after `apply`, which writes batches to the store and fsyncs them. No other stage writes to the
//! store. It sends no acknowledgements to clients, because the WAL has already made the entries durable.
//!
//! Between batches, it runs compaction, defragmentation and the cleaner, which reclaims space in block files. This
//! background work is divided into *slices*: short steps, so that a batch never waits long.

mod background;
mod defragmentation;
mod mailbox;
mod scrub;
mod sweeps;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::watch;

use mailbox::DefragmentReply;
pub use mailbox::Mailbox;
pub(crate) use scrub::Scrub;

use crate::base::ids::Revision;
use crate::base::yielding;
use crate::pipeline::consensus::Progress;
use crate::state::mvcc::{self, Compaction, Reader, StoreDigester, WriteBuffer};
use crate::state::snapshot::StoreSwap;
use crate::storage::{self, Store, StoreBatch};

/// The shortest pause between compaction slices (the short steps that run between store writes). A slice returns
/// immediately while a reader is completing the compaction's hash, so without a pause the thread would spin.
const MIN_COMPACTION_PAUSE: Duration = Duration::from_millis(1);
/// While clients are writing, a compaction pauses after each of its steps for the step's duration divided by this
/// number, to leave disk time for the writes.
const COMPACTION_PAUSE_DIVISOR: u32 = 4;
/// After a batch, compaction may run for as long as the batch took to write, up to this limit. With only one short step
/// per batch, it would fall further and further behind under heavy writes.
const MAX_COMPACTION_BURST: Duration = Duration::from_millis(500);
/// Background work treats clients as actively writing for this long after a batch.
const RECENT_WRITE_TIME: Duration = Duration::from_secs(1);
/// The pause between steps that verify the store's values after startup. It is longer during writes, which compete for
/// the disk and the store thread.
const VERIFY_PAUSE: Duration = Duration::from_millis(10);
const VERIFY_PAUSE_DURING_WRITES: Duration = Duration::from_millis(50);
/// How often a blocked compaction checks whether readers have released the old revisions that they pin.
const PIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A warning is logged at this interval while readers block a compaction.
const LONG_COMPACTION_TIME: Duration = Duration::from_secs(60);
/// The interval between cache evictions. Unread data is evicted after one to two intervals.
const EVICTION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The pause between two steps of evicting unread data from the store's cache.
const EVICTION_PAUSE: Duration = Duration::from_secs(1);
/// Once the disk is full, it counts as full until this much is free. The WAL frees and allocates segments of half this
/// size.
const FREE_BYTES_AFTER_FULL: u64 = 32 << 20;
/// The pause before retrying an operation that failed on a full disk.
const FULL_DISK_PAUSE: Duration = Duration::from_millis(500);
/// An error is logged once a batch has waited this long for disk space. Until then, a running compaction may still free
/// enough.
const LONG_WAIT_FOR_SPACE: Duration = Duration::from_secs(5);
/// The longest time that the idle store thread sleeps before checking whether a reader has found corruption.
const MAX_IDLE_TIME: Duration = Duration::from_secs(5);

/// Intervals and limits for store writes and compaction.
#[derive(Clone, Copy, Debug)]
pub struct PersistOptions {
    /// How long batches are merged before they are written, unless they grow large.
    pub batch_interval: Duration,
    /// How long batches are merged before they are written while their total size is small.
    pub small_batch_interval: Duration,
    /// The number of changes that one step of a compaction examines.
    pub compaction_batch: usize,
    /// The minimum pause between two steps of background work, such as compaction.
    pub compaction_pause: Duration,
}

/// Metrics for store writes, compaction and defragmentation.
#[derive(Clone)]
pub struct PersistMetrics {
    pub write_seconds: prometheus::Histogram,
    /// The time to write a batch and fsync it.
    pub flush_seconds: prometheus::Histogram,
    pub slice_milliseconds: prometheus::Histogram,
    pub compaction_milliseconds: prometheus::Histogram,
    pub compacted_keys: prometheus::IntCounter,
    /// When the last compaction finished, in Unix seconds.
    pub last_compaction: prometheus::IntGauge,
    pub defragment_in_flight: prometheus::IntGauge,
}

/// A fatal error of the store thread. The process must stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("store: {0}")]
    Store(#[from] storage::Error),
    #[error("compaction: {0}")]
    Compaction(#[from] mvcc::Error),
}

/// The result of a store write that may have had to wait for disk space.
#[must_use]
#[derive(PartialEq, Eq)]
enum WriteOutcome {
    Written,
    /// The process is shutting down, and the write was abandoned. No later batch may be written, because the next
    /// startup would then not replay the missing entries.
    Stopping,
    /// The write was abandoned because a received snapshot, which already contains the changes, will replace the store.
    Superseded,
}

/// The synchronous core of the persist stage. `run` drives it on the store thread, and simulations call its steps
/// directly.
pub struct Persist {
    store: Arc<dyn Store>,
    reader: Reader,
    write_buffer: WriteBuffer,
    progress: Arc<Progress>,
    /// Computes checksums of written changes for later compactions. `None` while a received snapshot is about to
    /// replace the store.
    digester: Option<StoreDigester>,
    /// When to verify more of the stored values that were not read at startup. `None` once none are left.
    next_verification: Option<Instant>,
    scrub: Scrub,
    compaction: Option<Compaction>,
    /// The newest requested compaction, which waits for the running one. If it replaced the running one, slow
    /// compactions would never finish.
    next_compaction: Option<Revision>,
    compaction_start: Instant,
    /// When the last warning about a blocked compaction was logged.
    last_blocked_warning: Instant,
    /// The revision of the last sweep, which is a compaction that removed every dropped change from the store.
    swept_through: watch::Sender<Revision>,
    leftovers: Option<sweeps::Leftovers>,
    /// Whether the current compaction only completes an earlier one, which left some compacted changes in the store or
    /// was interrupted by a restart.
    is_resumed: bool,
    /// Once the store has this many bytes in use, every compaction removes all compacted changes instead of leaving
    /// some for later.
    sweep_threshold_bytes: u64,
    /// The callers that wait for the running defragmentation.
    defrag_callers: Vec<DefragmentReply>,
    /// Callers whose defragmentation has not started, each with the compacted revision at the time of its request.
    queued_defrags: Vec<(Revision, DefragmentReply)>,
    /// The pause before the next step of background work, such as compaction.
    slice_pause: Duration,
    /// Whether more unused space may remain to be reclaimed in the store's block files.
    is_cleaning: bool,
    last_write: Option<Instant>,
    metrics: PersistMetrics,
}

/// The dependencies of `Persist::new`.
pub struct PersistParts {
    pub store: Arc<dyn Store>,
    pub reader: Reader,
    pub write_buffer: WriteBuffer,
    pub progress: Arc<Progress>,
    pub metrics: PersistMetrics,
}

impl Persist {
    /// Creates the stage, and a receiver for the revision up to which compacted changes are fully removed. With
    /// `compaction_is_open`, the stage resumes a compaction that did not finish before the restart.
    pub fn new(parts: PersistParts, compaction_is_open: bool) -> (Self, watch::Receiver<Revision>) {
        let PersistParts { store, reader, write_buffer, progress, metrics } = parts;
        let compaction = compaction_is_open.then(|| Compaction::begin(&reader));
        let removed = if compaction_is_open { Revision(-1) } else { reader.compacted() };
        let (swept_through, removed) = watch::channel(removed);
        progress.set_flushed(store.applied().index);
        progress.set_store_bytes(store.sizes().in_use);
        let this = Self {
            digester: StoreDigester::for_store(&reader, &store),
            store,
            reader,
            write_buffer,
            progress,
            next_verification: Some(Instant::now() + VERIFY_PAUSE),
            scrub: Scrub::new(),
            compaction,
            next_compaction: None,
            compaction_start: Instant::now(),
            last_blocked_warning: Instant::now(),
            swept_through,
            leftovers: None,
            is_resumed: compaction_is_open,
            sweep_threshold_bytes: 0,
            defrag_callers: Vec::new(),
            queued_defrags: Vec::new(),
            slice_pause: Duration::ZERO,
            is_cleaning: false,
            last_write: None,
            metrics,
        };
        (this, removed)
    }

    /// Writes and fsyncs one batch. After `Full`, the call can be retried.
    ///
    /// # Errors
    /// I/O errors.
    pub fn write(&mut self, batch: &StoreBatch) -> Result<(), storage::Error> {
        let timer = self.metrics.flush_seconds.start_timer();
        let flushed = loop {
            if batch.applied.index > self.store.applied().index {
                let timer = self.metrics.write_seconds.start_timer();
                self.store.write(batch)?;
                timer.observe_duration();
            }
            // An earlier fsync that failed on a full disk may have lost the batch, so loop until it is durable.
            let flushed = self.store.flush()?;
            if flushed.index >= batch.applied.index {
                break flushed;
            }
        };
        // Remove the batch's changes from the in-memory write buffer only after the fsync. On a full disk, a failed
        // fsync can drop the batch from the store, and readers would then find its changes nowhere.
        if let Some(last) = batch.changes.last() {
            self.write_buffer.remove_written(last.at);
        }
        timer.observe_duration();
        self.digester.iter().for_each(|digester| digester.add_written(&batch.changes));
        self.progress.set_flushed(flushed.index);
        self.progress.set_store_bytes(self.store.sizes().in_use);
        Ok(())
    }

    /// Starts removing the changes that the compaction at `revision` dropped. The batch with that compaction must be in
    /// the store. Does nothing if a newer compaction is already published; removal then starts after the newer one's
    /// batch is written.
    pub fn begin_compaction(&mut self, revision: Revision) {
        if let Some(mut compaction) = Compaction::begin_at(&self.reader, &self.store, revision) {
            self.plan_compaction(&mut compaction);
            self.compaction = Some(compaction);
            self.compaction_start = Instant::now();
        }
    }

    /// Switches to the store of a received snapshot, which every later startup opens. Any compaction of the old store
    /// is abandoned. Pending defragmentations succeed, because a new store has no space to free. After `Full`, the call
    /// can be retried.
    ///
    /// # Errors
    /// I/O errors.
    pub fn install(&mut self, store_swap: &StoreSwap) -> Result<(), storage::Error> {
        let StoreSwap { write_buffer, position, compacted, staged_store, .. } = store_swap;
        staged_store.activate()?;
        (self.store, self.write_buffer, self.compaction) =
            (staged_store.store.clone(), write_buffer.clone(), None);
        (self.next_compaction, self.leftovers) = (None, None);
        // The snapshot's values were just written, so they need no verification.
        self.next_verification = None;
        self.digester = StoreDigester::for_store(&self.reader, &self.store);
        self.store.record_verified(None);
        self.defrag_callers.extend(self.queued_defrags.drain(..).map(|(_, reply)| reply));
        self.finish_defragment(&Ok(()));
        if store_swap.compaction_is_open {
            self.begin_compaction(*compacted);
        } else {
            self.swept_through.send_replace(*compacted);
        }
        self.progress.set_flushed(position.index);
        tracing::info!(
            index = position.index.0,
            "the store of a received snapshot has replaced the old store"
        );
        Ok(())
    }

    pub fn is_compacting(&self) -> bool {
        self.compaction.is_some()
    }

    /// Runs one short step of the current compaction.
    ///
    /// # Errors
    /// I/O errors.
    pub fn step_compaction(&mut self, limit: usize) -> Result<(), Error> {
        let Some(compaction) = &mut self.compaction else {
            return Ok(());
        };
        if compaction.waits() {
            if self.compaction_start.max(self.last_blocked_warning).elapsed() >= LONG_COMPACTION_TIME {
                self.last_blocked_warning = Instant::now();
                tracing::warn!(
                    "the compaction frees no space until a snapshot, a full backup or a long read finishes"
                );
            }
            return Ok(());
        }
        let started = Instant::now();
        let more = compaction.step(limit)?;
        let took = started.elapsed();
        self.metrics.slice_milliseconds.observe(took.as_secs_f64() * 1e3);
        if more {
            let pause =
                if self.has_recent_writes() { took / COMPACTION_PAUSE_DIVISOR } else { Duration::ZERO };
            self.slice_pause = pause.max(MIN_COMPACTION_PAUSE);
            return Ok(());
        }
        let tables = compaction.finished()?;
        let (revision, removed, partial) =
            (compaction.revision(), compaction.removed(), compaction.is_partial());
        self.store.write(&StoreBatch { applied: self.store.applied(), changes: Vec::new(), tables })?;
        self.compaction = None;
        let took = self.compaction_start.elapsed();
        self.metrics.compaction_milliseconds.observe(took.as_secs_f64() * 1e3);
        self.metrics.compacted_keys.inc_by(removed);
        self.metrics.last_compaction.set(unix_seconds());
        tracing::info!(%revision, removed, ?took, partial, "finished compaction");
        self.record_removal(revision, removed, partial);
        Ok(())
    }

    fn has_recent_writes(&self) -> bool {
        self.last_write.is_some_and(|last| last.elapsed() < RECENT_WRITE_TIME)
    }

    /// Verifies the next part of the values that startup did not read, if a step is due.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    fn step_verification(&mut self) -> Result<(), storage::Error> {
        let pause = if self.has_recent_writes() { VERIFY_PAUSE_DURING_WRITES } else { VERIFY_PAUSE };
        let due = self.next_verification.take_if(|due| *due <= Instant::now());
        let Some(digester) = due.and(self.digester.as_mut()) else {
            return Ok(());
        };
        self.next_verification = digester.verify_part()?.then(|| Instant::now() + pause);
        if self.next_verification.is_none() {
            tracing::info!("verified all data in the store");
        }
        Ok(())
    }

    /// Runs until the mailbox is closed and empty.
    ///
    /// # Errors
    /// I/O errors, except a full disk.
    pub fn run(&mut self, mailbox: &Mailbox, options: &PersistOptions) -> Result<(), Error> {
        self.progress.store_thread.register();
        self.progress.store_thread.start_task();
        self.update_disk_full(0)?;
        let mut next_eviction = Instant::now() + EVICTION_INTERVAL;
        loop {
            mailbox.set_nearly_full(self.store.is_nearly_full());
            let busy = self.is_compacting() || self.has_background_work();
            let full_disk_pause = self.progress.disk_full().then_some(FULL_DISK_PAUSE);
            let slice_pause = if self.has_background_work() {
                self.paced_options(options).compaction_pause.max(self.slice_pause)
            } else {
                PIN_POLL_INTERVAL
            };
            let until_maintenance =
                next_eviction.min(self.scrub.due).saturating_duration_since(Instant::now());
            let until_maintenance = until_maintenance.min(MAX_IDLE_TIME);
            let until_verify =
                self.next_verification.map(|due| due.saturating_duration_since(Instant::now()));
            let timeout =
                busy.then_some(slice_pause).or(full_disk_pause).or(until_verify).unwrap_or(until_maintenance);
            // Each batch costs fsyncs, so use the longer interval during a compaction to leave it more time.
            let batch_interval =
                if self.is_removing() { options.small_batch_interval } else { options.batch_interval };
            self.progress.store_thread.set_idle();
            let Some(work) = mailbox.take(&PersistOptions { batch_interval, ..*options }, timeout) else {
                return Ok(());
            };
            self.progress.store_thread.start_task();
            self.request_defragment(work.defragment);
            if let Some(store_swap) = work.install
                && self.retry_until_space(mailbox, options, |this| this.install(&store_swap))?
                    == WriteOutcome::Stopping
            {
                // The process is shutting down before the received store became active. Later batches belong to that
                // store and must not reach the old one. The next startup replays them.
                return Ok(());
            }
            let mut write_time = Duration::ZERO;
            if let Some(batch) = work.batch {
                let started = *self.last_write.insert(Instant::now());
                self.update_disk_full(mailbox::bytes_of(&batch) as u64)?;
                yielding::yield_cpu();
                match self.retry_until_space(mailbox, options, |this| this.write(&batch))? {
                    WriteOutcome::Written => write_time = started.elapsed(),
                    WriteOutcome::Stopping => return Ok(()),
                    WriteOutcome::Superseded => continue,
                }
            }
            if self.progress.disk_full() {
                self.update_disk_full(0)?;
            }
            self.next_compaction = work.compact.or(self.next_compaction);
            self.begin_next_compaction();
            if next_eviction <= Instant::now() {
                let has_more = self.store.evict_unread();
                next_eviction = Instant::now() + if has_more { EVICTION_PAUSE } else { EVICTION_INTERVAL };
            }
            self.run_background_burst(mailbox, options, write_time.min(MAX_COMPACTION_BURST))?;
        }
    }

    /// Updates the disk-full flag. The disk is full if `bytes` more would not fit without using the space that the
    /// store reserves for committed changes. It then stays full until `FREE_BYTES_AFTER_FULL` bytes are free.
    fn update_disk_full(&mut self, bytes: u64) -> Result<(), Error> {
        let was_full = self.progress.disk_full();
        let bytes = if was_full { bytes.max(FREE_BYTES_AFTER_FULL) } else { bytes };
        match (self.store.check_space(bytes), was_full) {
            (Ok(()), true) => {
                tracing::info!("there is space on the disk again");
                self.progress.set_disk_full(false);
            }
            (Err(storage::Error::Full { path }), false) => {
                self.progress.set_disk_full(true);
                let needed_bytes = FREE_BYTES_AFTER_FULL;
                tracing::error!(
                    %path,
                    needed_bytes,
                    "the disk is full: only requests that free space are accepted; expand the volume"
                );
            }
            (Ok(()), false) | (Err(storage::Error::Full { .. }), true) => {}
            (Err(error), _) => return Err(error.into()),
        }
        Ok(())
    }

    /// Retries `write` until the disk has space. Meanwhile, the WAL retains the entries, and accepts only new entries
    /// that free space.
    fn retry_until_space(
        &mut self,
        mailbox: &Mailbox,
        options: &PersistOptions,
        mut write: impl FnMut(&mut Self) -> Result<(), storage::Error>,
    ) -> Result<WriteOutcome, Error> {
        let mut report_at = Some(Instant::now() + LONG_WAIT_FOR_SPACE);
        loop {
            self.progress.store_thread.start_task();
            match write(self) {
                Ok(()) => return Ok(WriteOutcome::Written),
                Err(storage::Error::Full { path }) => {
                    if report_at.take_if(|due| *due <= Instant::now()).is_some() {
                        tracing::error!(
                            %path,
                            "the disk has no space for writes that are already committed, and no new compaction \
                             can begin before they fit: expand the volume, or remove other files from it"
                        );
                    }
                    self.progress.set_disk_full(true);
                }
                Err(error) => return Err(error.into()),
            }
            if mailbox.is_closed() {
                return Ok(WriteOutcome::Stopping);
            }
            if mailbox.has_store_swap() {
                return Ok(WriteOutcome::Superseded);
            }
            // Accept defragmentation requests while waiting, because they may free space.
            self.request_defragment(mailbox.take_defragment());
            self.wait_for_space(mailbox, options)?;
            // If space was freed, this check refills the store's reserve for committed changes before the retry.
            self.update_disk_full(0)?;
        }
    }
}

fn unix_seconds() -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}
