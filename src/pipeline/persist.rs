//! The stage after `apply`: it writes batches to the store and flushes them. Between batches, it runs compaction,
//! cleaner and defragmentation in slices. Only this stage writes to the store. It acknowledges nothing, because the log
//! has already made the entries durable.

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

/// A slice does nothing while a reader completes its hash, and must then not be repeated at once.
const MIN_COMPACTION_PAUSE: Duration = Duration::from_millis(1);
/// While clients write, a compaction pauses for this part of the time that its slice took, and leaves them the disk.
const COMPACTION_PAUSE_DIVISOR: u32 = 4;
/// After a batch, a compaction may take as long as the batch took, up to this time. With a single slice after each
/// batch, it would fall ever further behind busy writers.
const MAX_COMPACTION_BURST: Duration = Duration::from_millis(500);
/// Clients count as writing for this time after a batch.
const RECENT_WRITE_TIME: Duration = Duration::from_secs(1);
/// The pause between two steps of the verification after a start. It is longer during writes, because both need the
/// disk and the store's thread.
const VERIFY_PAUSE: Duration = Duration::from_millis(10);
const VERIFY_PAUSE_DURING_WRITES: Duration = Duration::from_millis(50);
/// The interval at which a blocked compaction looks for its readers again.
const PIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A compaction that is still blocked after this time is reported.
const LONG_COMPACTION_TIME: Duration = Duration::from_secs(60);
/// Cached data that is not read for this time is evicted, at the latest after twice the time.
const EVICTION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The pause between two steps of an eviction.
const EVICTION_PAUSE: Duration = Duration::from_secs(1);
/// A full disk counts as full until this much is free. The log frees and allocates segments of half this size.
const FREE_BYTES_AFTER_FULL: u64 = 32 << 20;
/// The pause before the next attempt on a full disk.
const FULL_DISK_PAUSE: Duration = Duration::from_millis(500);
/// A batch that has waited this long for space is reported. Before that, a running compaction may still free some.
const LONG_WAIT_FOR_SPACE: Duration = Duration::from_secs(5);
/// An idle stage looks this often for damage that a reader has met.
const MAX_IDLE_TIME: Duration = Duration::from_secs(5);

/// Intervals and limits of this stage.
#[derive(Clone, Copy, Debug)]
pub struct PersistOptions {
    /// Batches are merged for this time, unless they grow large.
    pub batch_interval: Duration,
    /// The same for small batches.
    pub small_batch_interval: Duration,
    /// Changes that one slice of a compaction examines, and the pause between slices.
    pub compaction_batch: usize,
    pub compaction_pause: Duration,
}

/// The metrics of this stage.
#[derive(Clone)]
pub struct PersistMetrics {
    pub write_seconds: prometheus::Histogram,
    /// Includes the write.
    pub flush_seconds: prometheus::Histogram,
    pub slice_milliseconds: prometheus::Histogram,
    pub compaction_milliseconds: prometheus::Histogram,
    pub compacted_keys: prometheus::IntCounter,
    /// Unix time in seconds.
    pub last_compaction: prometheus::IntGauge,
    pub defragment_in_flight: prometheus::IntGauge,
}

/// An error that ends this stage. The process must stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("store: {0}")]
    Store(#[from] storage::Error),
    #[error("compaction: {0}")]
    Compaction(#[from] mvcc::Error),
}

/// How the wait for disk space has ended.
#[must_use]
#[derive(PartialEq, Eq)]
enum WriteOutcome {
    Written,
    /// The process stops. Nothing later may be written, or the next start would not replay what is missing.
    Stopping,
    /// The store of a received snapshot will replace this one. It already contains these changes.
    Superseded,
}

/// The synchronous core of this stage. `run` drives it on the store's thread, and simulations call its steps
/// directly.
pub struct Persist {
    store: Arc<dyn Store>,
    reader: Reader,
    write_buffer: WriteBuffer,
    progress: Arc<Progress>,
    /// `None` while a received snapshot is about to replace the store.
    digester: Option<StoreDigester>,
    /// When to verify more of the values that the start did not read, if there are any.
    next_verification: Option<Instant>,
    scrub: Scrub,
    compaction: Option<Compaction>,
    /// The newest compaction, while an earlier one runs. If it replaced that one, slow compactions would never end.
    next_compaction: Option<Revision>,
    compaction_start: Instant,
    /// When a blocked compaction was last reported.
    last_blocked_warning: Instant,
    /// The revision of the last sweep.
    swept_through: watch::Sender<Revision>,
    leftovers: Option<sweeps::Leftovers>,
    /// The current compaction only completes an earlier one, after a startup or a partial compaction.
    is_resumed: bool,
    /// With this many bytes in use, every compaction is a sweep.
    sweep_threshold_bytes: u64,
    defrag_callers: Vec<DefragmentReply>,
    /// Callers whose defragmentation has not begun, each with the revision that was compacted when it asked.
    queued_defrags: Vec<(Revision, DefragmentReply)>,
    /// The pause before the next slice of the work between batches.
    slice_pause: Duration,
    /// The cleaner may have more to do.
    is_cleaning: bool,
    last_write: Option<Instant>,
    metrics: PersistMetrics,
}

/// The inputs of this stage.
pub struct PersistParts {
    pub store: Arc<dyn Store>,
    pub reader: Reader,
    pub write_buffer: WriteBuffer,
    pub progress: Arc<Progress>,
    pub metrics: PersistMetrics,
}

impl Persist {
    /// With `compaction_is_open`, the stage resumes a compaction that a crash has interrupted.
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

    /// Writes and flushes one batch. After `Full`, the call can be repeated.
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
            // An earlier flush without space may have lost the batch.
            let flushed = self.store.flush()?;
            if flushed.index >= batch.applied.index {
                break flushed;
            }
        };
        // Only after the flush: without space, a flush can drop the batch from the store again.
        if let Some(last) = batch.changes.last() {
            self.write_buffer.remove_written(last.at);
        }
        timer.observe_duration();
        self.digester.iter().for_each(|digester| digester.add_written(&batch.changes));
        self.progress.set_flushed(flushed.index);
        self.progress.set_store_bytes(self.store.sizes().in_use);
        Ok(())
    }

    /// Starts to remove the revisions that the compaction at `revision` dropped. The batch of that compaction is in
    /// the store. If a newer compaction is already published, nothing is removed until its batch is written, too.
    pub fn begin_compaction(&mut self, revision: Revision) {
        if let Some(mut compaction) = Compaction::begin_at(&self.reader, &self.store, revision) {
            self.plan_compaction(&mut compaction);
            self.compaction = Some(compaction);
            self.compaction_start = Instant::now();
        }
    }

    /// Switches to the store of a received snapshot, which every later start opens. A compaction of the old store
    /// ends with it. A waiting defragmentation succeeds, because a new store has no space to free. After `Full`, the
    /// call can be repeated.
    ///
    /// # Errors
    /// I/O errors.
    pub fn install(&mut self, store_swap: &StoreSwap) -> Result<(), storage::Error> {
        let StoreSwap { write_buffer, position, compacted, staged_store, .. } = store_swap;
        staged_store.activate()?;
        (self.store, self.write_buffer, self.compaction) =
            (staged_store.store.clone(), write_buffer.clone(), None);
        (self.next_compaction, self.leftovers) = (None, None);
        // The data was just written.
        self.next_verification = None;
        self.digester = StoreDigester::for_store(&self.reader, &self.store);
        self.store.note_verified(None);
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

    /// Runs one slice of the current compaction.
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

    /// Verifies a part of the data that the start did not read.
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
        // The time of the next eviction of unread data.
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
            // Each batch costs syncs, so fewer of them leave more time for a compaction.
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
                // The process stops before the received store is active. Later batches belong to that store, and the
                // next start applies them to it.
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

    /// Updates whether the disk counts as full: `bytes` more do not fit, not counting the reserve. It stays full
    /// until `FREE_BYTES_AFTER_FULL` bytes are free.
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

    /// Repeats a write until the disk has space. Meanwhile, the log keeps the entries, and accepts only new ones that
    /// free space.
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
            // These requests may free space.
            self.request_defragment(mailbox.take_defragment());
            self.wait_for_space(mailbox, options)?;
            // With new space, this first refills the reserve for accepted changes.
            self.update_disk_full(0)?;
        }
    }
}

fn unix_seconds() -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}
