//! A connection's part of the budget: its shares, its turns, and the memory that waits for its client.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::Poll;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use http::Extensions;
use http_body::Body;
use http_body_util::BodyExt;
use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard, Semaphore};
use tonic::Status;

use super::{Allowance, Budget, Lane, Permit};

/// The logins of one connection that may wait for the threads that check passwords.
const MAX_LOGINS: usize = 4;
/// A client that sends less at a time makes no progress.
const MIN_PROGRESS_BYTES: usize = 512;

thread_local! {
    /// See `Account::require_on_this_thread`.
    static IS_REQUIRED: Cell<bool> = const { Cell::new(false) };
}

/// Cheap to clone. Each request of the connection has it among its extensions.
#[derive(Clone)]
pub(crate) struct Account(pub(super) Arc<AccountState>);

pub(super) struct AccountState {
    budget: Arc<Budget>,
    pub number: u64,
    /// The name in log lines.
    pub client: String,
    pub lanes: [LaneState; Lane::ALL.len()],
    yield_lock: Mutex<()>,
    wide_write: Mutex<()>,
    scan: Mutex<()>,
    logins: Semaphore,
    must_close: AtomicBool,
    connection: AtomicWaker,
}

pub(super) struct LaneState {
    pub share: Allowance,
    /// The number of transfers that wait for the client, and of those that it has completed.
    pub open_transfers: AtomicUsize,
    pub done_transfers: AtomicU64,
}

/// Bytes that the client has to send or to read. Dropping this completes the transfer.
pub(crate) struct ClientTransfer(Account, Lane);

/// Bytes on their way to the client. hyper holds them after their call has ended.
struct UnsentBytes {
    bytes: Bytes,
    _permit: Permit,
    _transfer: ClientTransfer,
}

impl Account {
    pub fn open(budget: &Arc<Budget>, client: String) -> Self {
        let lane = |lane| LaneState {
            share: Allowance::new(budget.pool(lane).share_bytes),
            open_transfers: AtomicUsize::new(0),
            done_transfers: AtomicU64::new(0),
        };
        let state = Arc::new(AccountState {
            budget: budget.clone(),
            number: budget.next_account.fetch_add(1, Ordering::Relaxed),
            client,
            lanes: Lane::ALL.map(lane),
            yield_lock: Mutex::new(()),
            wide_write: Mutex::new(()),
            scan: Mutex::new(()),
            logins: Semaphore::new(MAX_LOGINS),
            must_close: AtomicBool::new(false),
            connection: AtomicWaker::new(),
        });
        budget.accounts.lock().insert(state.number, Arc::downgrade(&state));
        Self(state)
    }

    /// The account for members, and for callers inside the process. Its budget has no limit.
    pub fn internal() -> &'static Self {
        static INTERNAL: LazyLock<Account> =
            LazyLock::new(|| Account::open(&Budget::new(usize::MAX / 2, None), String::new()));
        &INTERNAL
    }

    /// For threads that serve clients. A request without an account would escape the budget there, so in a debug build
    /// it ends the process. Thus every test of a route also checks its account.
    pub fn require_on_this_thread() {
        IS_REQUIRED.set(true);
    }

    /// The account of a request. A program that calls the library's services itself has none, and gets no limit.
    pub fn of(extensions: &Extensions) -> &Self {
        extensions.get().unwrap_or_else(|| {
            debug_assert!(
                !IS_REQUIRED.get(),
                "a request needs its connection's account, or `Account::internal`"
            );
            Self::internal()
        })
    }

    pub fn budget(&self) -> &Budget {
        &self.0.budget
    }

    pub(super) fn share(&self, lane: Lane) -> &Allowance {
        &self.0.lanes[lane as usize].share
    }

    /// The most that this connection holds in a lane.
    pub fn share_bytes(&self, lane: Lane) -> usize {
        self.share(lane).capacity
    }

    /// A permit without bytes.
    pub fn permit(&self, lane: Lane) -> Permit {
        Permit::empty(self.clone(), lane)
    }

    /// Waits for memory.
    ///
    /// # Errors
    /// If no request may have this size.
    pub async fn take(&self, lane: Lane, bytes: usize) -> Result<Permit, Status> {
        let mut permit = self.permit(lane);
        permit.resize(bytes).await?;
        Ok(permit)
    }

    /// Takes memory of the pool for calls, which has no queue.
    ///
    /// # Errors
    /// If the memory is not free.
    pub fn take_now(&self, lane: Lane, bytes: usize) -> Result<Permit, Status> {
        let mut permit = self.permit(lane);
        permit.grow_now(bytes).map(|()| permit)
    }

    /// Whether the pool of events has room. The hub never waits: without room, its watchers fall behind.
    pub fn has_capacity_for_events(&self) -> bool {
        let pool = self.budget().pool(Lane::Events);
        let has_capacity = pool.main.used() < pool.main.capacity;
        if !has_capacity {
            self.budget().record_full(pool);
        }
        has_capacity
    }

    /// Takes memory for events, if the connection holds little or the pool has room. `is_light` says that the stream
    /// holds little, which is enough, too.
    pub fn take_for_events(&self, bytes: usize, is_light: bool) -> Option<Permit> {
        let mut permit = self.permit(Lane::Events);
        let is_reserved = permit.try_add_light(bytes) || (is_light && permit.try_add_reserve(bytes));
        if !is_reserved {
            self.has_capacity_for_events().then(|| permit.overdraw(bytes))?;
        }
        Some(permit)
    }

    /// # Errors
    /// If no request may have this size.
    pub fn check_size(&self, lane: Lane, bytes: usize) -> Result<(), Status> {
        let max_bytes = self.budget().max_permit_bytes();
        if bytes <= max_bytes {
            return Ok(());
        }
        self.count_refusal(lane);
        Err(Status::resource_exhausted(format!(
            "decklog: the request needs {} MiB of memory, but the per-request limit is {} MiB; request less \
             data (see docs/sizing.md#memory-pools)",
            bytes.div_ceil(1 << 20),
            max_bytes >> 20
        )))
    }

    pub(super) fn count_refusal(&self, lane: Lane) {
        if let Some(metrics) = &self.budget().metrics {
            metrics.refusals.with_label_values(&[lane.pool().name()]).inc();
        }
    }

    /// Waits until the other connections of this thread have run. For work that takes more than microseconds.
    pub async fn yield_to_others(&self) -> MutexGuard<'_, ()> {
        let guard = self.0.yield_lock.lock().await;
        tokio::task::yield_now().await;
        guard
    }

    /// Waits until no other write of this member examines many keys.
    pub async fn lock_wide_write(&self) -> OwnedMutexGuard<()> {
        let _connection_guard = self.0.wide_write.lock().await;
        self.budget().wide_write.clone().lock_owned().await
    }

    /// Waits until the connection has no other report of usage.
    pub async fn lock_scan(&self) -> MutexGuard<'_, ()> {
        self.0.scan.lock().await
    }

    /// Waits until the connection has few other logins.
    pub async fn acquire_login_slot(&self) -> impl Send {
        self.0.logins.acquire().await
    }

    pub fn start_transfer(&self, lane: Lane) -> ClientTransfer {
        self.0.lanes[lane as usize].open_transfers.fetch_add(1, Ordering::Relaxed);
        ClientTransfer(self.clone(), lane)
    }

    /// Wraps the body of a request that has its memory. The client must keep sending until the body is dropped.
    pub fn track_request_body<B: Body<Data = Bytes>>(
        &self,
        body: B,
    ) -> impl Body<Data = Bytes, Error = B::Error> + use<B> {
        let mut transfer = self.start_transfer(Lane::Requests);
        body.map_frame(move |frame| {
            if frame.data_ref().is_some_and(|data| data.len() >= MIN_PROGRESS_BYTES) {
                transfer = transfer.0.start_transfer(Lane::Requests);
            }
            frame
        })
    }

    /// Charges bytes to this account until they are sent.
    pub fn charge_until_sent(&self, lane: Lane, bytes: Bytes, overhead: usize) -> Bytes {
        let mut permit = self.permit(lane);
        if !permit.try_add_light(bytes.len() + overhead) {
            permit.overdraw(bytes.len() + overhead);
        }
        Bytes::from_owner(UnsentBytes { bytes, _permit: permit, _transfer: self.start_transfer(lane) })
    }

    /// Returns when the connection must close, because its client keeps memory from others.
    pub async fn must_close(&self) {
        poll_fn(|context| {
            self.0.connection.register(context.waker());
            if self.0.must_close.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Returns `false` if the connection was told to close before.
    pub(super) fn close(&self) -> bool {
        let was_open = !self.0.must_close.swap(true, Ordering::AcqRel);
        self.0.connection.wake();
        was_open
    }
}

impl Drop for AccountState {
    fn drop(&mut self) {
        self.budget.accounts.lock().remove(&self.number);
    }
}

impl Drop for ClientTransfer {
    fn drop(&mut self) {
        let lane = &self.0.0.lanes[self.1 as usize];
        lane.done_transfers.fetch_add(1, Ordering::Relaxed);
        lane.open_transfers.fetch_sub(1, Ordering::Relaxed);
    }
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
