//! The thread of the hub, and its inbox.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::hub::Hub;
use super::watcher::{StreamId, StreamState};
use super::{HubHandle, HubOptions, HubStats, WatchCreate, WatchRefusal};
use crate::base::ids::Revision;
use crate::base::inbox::{Receiver, Sender, WaitResult, bounded};
use crate::base::memory;
use crate::base::reply_queue::Outbox;
use crate::state::mvcc::{self, Change, Reader};

/// Requests of all streams that wait for the hub.
const MAX_QUEUED_REQUESTS: usize = 4096;
/// The most bytes of changes that wait for the hub, unless a single batch is larger.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// Interval at which full streams are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Changes that were published together.
#[derive(Debug)]
pub struct WatchBatch {
    /// The revision of the previous batch. A gap means that a batch was lost.
    pub after: Revision,
    pub revision: Revision,
    pub changes: Vec<Change>,
}

/// A request of a stream, with its permits.
pub struct Request {
    pub(super) stream: StreamId,
    pub(super) command: StreamCommand,
    /// One of the stream's open requests. Released when the client takes the response.
    pub(super) stream_permit: Option<OwnedSemaphorePermit>,
    /// One of the queued requests of all streams. Released when the hub has handled the request.
    pub(super) _inbox_permit: Option<OwnedSemaphorePermit>,
}

/// An input of the hub.
pub(super) enum HubEvent {
    Batch(WatchBatch),
    Request(Request),
    /// A received snapshot has replaced the state. The changes in between were never published.
    SnapshotInstalled,
    /// Only wakes the thread. Either `apply` has delivered a batch itself and left watchers behind, or it has dropped a
    /// batch because the inbox was full.
    Wake,
    /// `apply` has ended, so no more changes will come.
    Stop,
}

pub(super) enum StreamCommand {
    Open(Box<StreamState>),
    Create(WatchCreate),
    Refuse(WatchRefusal),
    Cancel(i64),
    Progress,
    Close,
}

/// The batches that wait for the hub.
#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    /// A batch has found no room.
    has_gap: AtomicBool,
}

/// The handle of `apply` to the hub. It never waits.
pub struct HubInput {
    /// Locked by the thread of the hub during a turn.
    hub: Arc<Mutex<Hub>>,
    events: Sender<HubEvent>,
    backlog: Arc<Backlog>,
    stats: Arc<HubStats>,
    queued_batches: usize,
    last_revision: Revision,
}

impl HubInput {
    /// Sends changes that readers can already see. If the hub is far behind, it does not get them and reads them from
    /// the store. Without any stream the hub is not woken.
    pub fn publish(&mut self, revision: Revision, changes: Vec<Change>) {
        let after = std::mem::replace(&mut self.last_revision, revision);
        // The hub counts a new stream before it reads the start revision of the stream's watchers. So either the stream
        // is visible here, or its watchers start after these changes.
        fence(Ordering::SeqCst);
        if self.stats.streams.load(Ordering::Relaxed) == 0 {
            return;
        }
        let bytes = changes.iter().map(|change| change.pair.as_bytes().len()).sum();
        let is_below_limit =
            self.backlog.bytes.fetch_add(bytes, Ordering::Relaxed) < memory::part(128, MAX_QUEUED_BYTES);
        let batch = HubEvent::Batch(WatchBatch { after, revision, changes });
        let is_sent =
            is_below_limit && self.events.try_send_quietly_below(self.queued_batches, batch).is_ok();
        // The next batch would reveal the gap, but there may never be one. So the hub is told, once for each turn.
        if !is_sent && !self.backlog.has_gap.swap(true, Ordering::AcqRel) {
            self.events.send_unbounded(HubEvent::Wake);
        }
    }

    /// Delivers changes that readers can already see. The work of an idle hub is done on this thread, which is cheaper
    /// than a wake-up.
    ///
    /// # Errors
    /// A disk error.
    pub fn deliver(&mut self, revision: Revision, changes: Vec<Change>) -> Result<(), mvcc::Error> {
        self.deliver_after(&mut Outbox::default(), revision, changes)
    }

    /// Like `deliver`, but sends `replies` first. A thread that gets a reply and an event is woken once.
    pub(crate) fn deliver_after(
        &mut self,
        replies: &mut Outbox,
        revision: Revision,
        changes: Vec<Change>,
    ) -> Result<(), mvcc::Error> {
        // `apply` must not wait for the lock, and these changes must not overtake batches in the inbox.
        if self.stats.streams.load(Ordering::Relaxed) > 0
            && let Some(mut hub) = self.hub.try_lock()
            && self.events.is_empty()
            && hub.is_idle()
        {
            let after = std::mem::replace(&mut self.last_revision, revision);
            hub.batch(&WatchBatch { after, revision, changes })?;
            hub.send_after(replies);
            if hub.is_waiting_for_room() {
                self.events.send_unbounded(HubEvent::Wake);
            }
            return Ok(());
        }
        replies.send();
        self.publish(revision, changes);
        Ok(())
    }

    /// A received snapshot is visible. Every watcher continues from its next revision by reading the store.
    pub fn installed(&mut self, revision: Revision) {
        self.last_revision = revision;
        // This rare event must not be lost, so it ignores the limit of the inbox.
        if let Err(error) = self.events.try_send_below(usize::MAX, HubEvent::SnapshotInstalled) {
            tracing::debug!(refused = %error, "the hub has ended before a received snapshot");
        }
    }
}

impl Drop for HubInput {
    fn drop(&mut self) {
        self.events.send_unbounded(HubEvent::Stop);
    }
}

/// Runs the `Hub`, one turn at a time.
pub struct HubThread {
    hub: Arc<Mutex<Hub>>,
    events: Receiver<HubEvent>,
    /// Events from the inbox that are not handled yet. Empty between two turns.
    taken: VecDeque<HubEvent>,
    is_stopped: bool,
    backlog: Arc<Backlog>,
    stats: Arc<HubStats>,
}

/// Creates a hub at the reader's revision, with the handles for `apply` and the services.
pub fn connect(reader: Reader, options: HubOptions) -> (HubThread, HubInput, HubHandle) {
    let queued_batches = options.limits.queued_batches;
    // Counts requests twice, because the request to close a stream needs no permit.
    let (sender, events) = bounded(queued_batches + 2 * MAX_QUEUED_REQUESTS);
    let backlog = Arc::new(Backlog::default());
    let stats = Arc::new(HubStats::default());
    let hub = Arc::new(Mutex::new(Hub::new(reader.clone(), options, stats.clone(), Instant::now())));
    let input = HubInput {
        hub: hub.clone(),
        events: sender.clone(),
        backlog: backlog.clone(),
        stats: stats.clone(),
        queued_batches,
        last_revision: reader.revision(),
    };
    let handle = HubHandle {
        events: sender,
        request_permits: Arc::new(Semaphore::new(MAX_QUEUED_REQUESTS)),
        next_stream: Arc::new(AtomicU64::new(1)),
        queued_sends: options.limits.queued_sends,
        stats: stats.clone(),
    };
    let thread = HubThread { hub, events, taken: VecDeque::new(), is_stopped: false, backlog, stats };
    (thread, input, handle)
}

impl HubThread {
    /// Runs until `apply` has ended and all its changes are delivered or queued.
    ///
    /// # Errors
    /// A disk error.
    pub fn run(&mut self) -> Result<(), mvcc::Error> {
        loop {
            let (until, can_wait) = self.next_wakeup();
            if self.events.wait_for_item(until, can_wait) == WaitResult::Closed {
                return Ok(());
            }
            self.turn(Instant::now())?;
            if self.is_stopped {
                return Ok(());
            }
        }
    }

    /// The time of the next turn if no event comes, and whether changes can wait until then.
    fn next_wakeup(&self) -> (Instant, bool) {
        let hub = self.hub.lock();
        let wait = if hub.is_closing() || hub.can_catch_up() {
            Duration::ZERO
        } else if hub.is_waiting_for_room() {
            RETRY_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        let retry = Instant::now() + wait;
        (hub.next_progress_time().map_or(retry, |due| due.min(retry)), hub.all_are_behind())
    }

    /// Handles all queued events in order, then the timers, then one slice for the watchers that are behind. It never
    /// waits, so that a simulation can drive it.
    ///
    /// # Errors
    /// A disk error.
    pub fn turn(&mut self, now: Instant) -> Result<(), mvcc::Error> {
        let mut hub = self.hub.lock();
        self.backlog.bytes.store(0, Ordering::Relaxed);
        self.events.take_now(&mut self.taken);
        self.stats.waiting_batches.store(self.taken.len() as u64, Ordering::Relaxed);
        for event in self.taken.drain(..) {
            match event {
                HubEvent::Batch(batch) => hub.batch(&batch)?,
                HubEvent::Request(request) => hub.request(request),
                HubEvent::SnapshotInstalled => hub.handle_missed_changes(),
                HubEvent::Wake => {}
                HubEvent::Stop => self.is_stopped = true,
            }
        }
        self.stats.waiting_batches.store(0, Ordering::Relaxed);
        if self.backlog.has_gap.swap(false, Ordering::AcqRel) {
            hub.handle_missed_changes();
        }
        hub.tick(now);
        // Sent before the slice for watchers that are behind, because that slice may have to read from disk.
        hub.send();
        hub.catch_up()?;
        hub.send();
        Ok(())
    }
}
