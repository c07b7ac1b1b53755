//! The thread that runs the watch hub (the owner of all watchers), and its inbox, which receives changes from `apply`
//! and requests from streams.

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
use crate::state::auth::Auth;
use crate::state::mvcc::{self, Change, Reader};

/// The maximum number of requests from all streams in the hub's inbox.
const MAX_QUEUED_REQUESTS: usize = 4096;
/// The size of queued changes at which the hub's inbox accepts no further batch. A small memory limit lowers it. The
/// last accepted batch may exceed it.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// How often the hub retries streams whose queue is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The changes that `apply` published together.
#[derive(Debug)]
pub struct WatchBatch {
    /// The revision of the previous batch. If the hub has not reached it, a batch was lost.
    pub after: Revision,
    pub revision: Revision,
    pub changes: Vec<Change>,
}

/// A request from a watch stream to the hub, with the permits that limit outstanding requests.
pub struct Request {
    pub(super) stream: StreamId,
    pub(super) command: StreamCommand,
    /// Counts against the stream's limit of outstanding requests. Released when the client receives the response.
    pub(super) stream_permit: Option<OwnedSemaphorePermit>,
    /// Counts against the limit for all streams' requests in the hub's inbox. Released when the hub has handled the
    /// request.
    pub(super) _inbox_permit: Option<OwnedSemaphorePermit>,
}

/// A message in the hub's inbox.
pub(super) enum HubEvent {
    Batch(WatchBatch),
    Request(Request),
    /// A received snapshot has replaced the state. The changes that it skipped were never published.
    SnapshotInstalled,
    /// Only wakes the hub's thread. `apply` sends it after delivering a batch itself that left watchers behind, and
    /// after dropping a batch because the inbox was full. A stream sends it after handling a request that left work.
    Wake,
    /// `apply` has stopped, so no more changes will arrive.
    Stop,
}

pub(super) enum StreamCommand {
    Open(Box<StreamState>),
    Create(WatchCreate),
    /// Creates a watcher that ends when the named user may no longer read its keys.
    CreateFor(String, WatchCreate),
    Refuse(WatchRefusal),
    Cancel(i64),
    Progress,
    Close,
}

/// Tracks the change batches that are waiting in the hub's inbox.
#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    /// Set when `apply` has dropped a batch because the inbox was full.
    has_gap: AtomicBool,
}

/// The handle through which `apply` passes changes to the hub. It never blocks.
pub struct HubInput {
    /// The hub itself, for direct delivery. The hub's thread holds the lock during each iteration.
    hub: Arc<Mutex<Hub>>,
    events: Sender<HubEvent>,
    backlog: Arc<Backlog>,
    stats: Arc<HubStats>,
    queued_batches: usize,
    last_revision: Revision,
}

impl HubInput {
    /// Queues changes for the hub. Readers must already be able to see them. If the inbox is full, the batch is
    /// dropped, and the hub later reads the changes from the store. If there are no streams, the hub is not woken.
    pub fn publish(&mut self, revision: Revision, changes: Vec<Change>) {
        let after = std::mem::replace(&mut self.last_revision, revision);
        // The hub counts a new stream before it reads the start revision for the stream's watchers. With a fence on
        // both sides, either the stream is counted here, or its watchers start after these changes.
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
        // Notify the hub of a dropped batch, at most once per hub iteration. The next batch would reveal the gap, but
        // there may never be one.
        if !is_sent && !self.backlog.has_gap.swap(true, Ordering::AcqRel) {
            self.events.send_unbounded(HubEvent::Wake);
        }
    }

    /// Sends `replies`, and then delivers changes that readers can already see. If the hub is idle, the calling thread
    /// serves the watchers itself, which is cheaper than waking the hub's thread, and a front-end thread that gets both
    /// a reply and an event is woken only once. Otherwise, the changes are queued as in `publish`.
    ///
    /// # Errors
    /// A disk error.
    pub(crate) fn deliver(
        &mut self,
        replies: &mut Outbox,
        revision: Revision,
        changes: Vec<Change>,
    ) -> Result<(), mvcc::Error> {
        // Deliver directly only if the lock is free and the inbox is empty: `apply` must not block, and these changes
        // must not overtake queued batches.
        if self.stats.streams.load(Ordering::Relaxed) > 0
            && let Some(mut hub) = self.hub.try_lock()
            && self.events.is_empty()
            && hub.is_idle()
        {
            let after = std::mem::replace(&mut self.last_revision, revision);
            hub.batch(&WatchBatch { after, revision, changes })?;
            hub.send_after(replies);
            if hub.is_waiting_for_capacity() {
                self.events.send_unbounded(HubEvent::Wake);
            }
            return Ok(());
        }
        replies.send();
        self.publish(revision, changes);
        Ok(())
    }

    /// Notifies the hub that a received snapshot at `revision` is visible to readers. Every watcher then continues from
    /// its next revision by reading the store.
    pub fn installed(&mut self, revision: Revision) {
        self.last_revision = revision;
        // This rare message must not be lost, so it bypasses the inbox limit.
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

/// Runs the `Hub` in a loop, on the hub's own thread.
pub struct HubThread {
    hub: Arc<Mutex<Hub>>,
    events: Receiver<HubEvent>,
    /// Messages taken from the inbox but not yet handled. Empty between iterations.
    taken: VecDeque<HubEvent>,
    is_stopped: bool,
    backlog: Arc<Backlog>,
    stats: Arc<HubStats>,
}

/// Creates a hub at the reader's revision, and returns it with the handles for `apply` and for the RPC services.
pub fn connect(reader: Reader, options: HubOptions) -> (HubThread, HubInput, HubHandle) {
    let queued_batches = options.limits.queued_batches;
    // Size the inbox for twice the limit on queued requests, because requests to close a stream do not count against
    // that limit.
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
        hub: Arc::downgrade(&hub),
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
    /// Makes the hub enforce the permissions in `auth` on the watchers that were created for a user.
    pub(crate) fn with_auth(self, auth: Auth) -> Self {
        self.hub.lock().auth = auth;
        self
    }

    /// Runs the hub until `apply` has stopped and all its changes have been delivered or queued.
    ///
    /// # Errors
    /// A disk error.
    pub fn run(&mut self) -> Result<(), mvcc::Error> {
        loop {
            let (until, can_wait) = self.next_wakeup();
            if self.events.wait_for_item(until, can_wait) == WaitResult::Closed {
                return Ok(());
            }
            self.run_iteration(Instant::now())?;
            if self.is_stopped {
                return Ok(());
            }
        }
    }

    /// Returns when the next iteration is due if no message arrives, and whether new batches can wait until then. They
    /// can if all watchers are behind.
    fn next_wakeup(&self) -> (Instant, bool) {
        let hub = self.hub.lock();
        let wait = if hub.is_closing() || hub.can_catch_up() {
            Duration::ZERO
        } else if hub.is_waiting_for_capacity() {
            RETRY_INTERVAL
        } else {
            IDLE_INTERVAL
        };
        let retry = Instant::now() + wait;
        (hub.next_progress_time().map_or(retry, |due| due.min(retry)), hub.all_are_behind())
    }

    /// Runs one iteration: handles all queued messages in order, then the timers, and then one store read for watchers
    /// that are behind. It never waits for input, so that a simulation can drive it.
    ///
    /// # Errors
    /// A disk error.
    pub fn run_iteration(&mut self, now: Instant) -> Result<(), mvcc::Error> {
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
        // Send before catching up, because catching up may have to read from disk.
        hub.send();
        hub.catch_up()?;
        hub.send();
        Ok(())
    }
}
