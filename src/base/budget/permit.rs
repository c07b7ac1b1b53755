//! Permits, which represent memory that a connection holds. This module decides in which order a pool's reserve and its
//! main part are tried.

use std::time::{Duration, Instant};

use tonic::Status;

use super::{Account, Lane};

/// A connection always gets this much memory in each lane (category of memory use), even if the lane's pool is full.
/// The limit on the number of connections allows for that.
const GUARANTEED_BYTES: usize = 32 << 10;
/// How long the memory of a cancelled write stays reserved, because the write is still in the proposal queue.
const CANCELLED_WRITE_TIME: Duration = Duration::from_millis(250);

/// Memory that is reserved in the budget. Dropping the permit releases the memory.
pub(crate) struct Permit {
    account: Account,
    lane: Lane,
    /// The bytes charged to the connection's own limit. This equals the bytes taken from the memory pool (`from_main +
    /// from_reserve`), except while the permit waits for that pool.
    bytes: usize,
    from_main: usize,
    from_reserve: usize,
}

impl Permit {
    pub(super) fn empty(account: Account, lane: Lane) -> Self {
        Self { account, lane, bytes: 0, from_main: 0, from_reserve: 0 }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the permit's size if that is possible without waiting. Returns whether it was.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            self.shrink(bytes);
            return true;
        }
        self.try_add_light(bytes - self.bytes) || self.try_add(bytes - self.bytes)
    }

    /// Grows the permit to at least `bytes` without waiting. This is meant for the memory pool of open calls, streams
    /// and watchers, which has no wait queue.
    ///
    /// # Errors
    /// `Unavailable` if the memory is not free, because clients retry reads and watches after that status code.
    /// `ResourceExhausted` if `bytes` exceeds the per-request limit.
    pub fn grow_now(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes <= self.bytes || self.try_resize(bytes) {
            return Ok(());
        }
        self.account.check_size(self.lane, bytes)?;
        self.account.count_refusal(self.lane);
        self.account.budget().record_full(self.account.budget().pool(self.lane));
        Err(Status::unavailable(
            "decklog: open calls and watchers fill their part of the memory; open fewer at once",
        ))
    }

    /// Changes the permit's size even if that exceeds the pool, for memory that is already allocated. Later calls wait
    /// longer as a result.
    pub fn overdraw(&mut self, bytes: usize) {
        if bytes <= self.bytes {
            return self.shrink(bytes);
        }
        let more = bytes - self.bytes;
        self.account.share(self.lane).overdraw(more);
        self.account.budget().pool(self.lane).main.overdraw(more);
        self.bytes += more;
        self.from_main += more;
    }

    /// Changes the permit's size, waiting for memory if necessary. The permit releases all its memory before it waits.
    ///
    /// # Errors
    /// If `bytes` exceeds the per-request limit.
    pub async fn resize(&mut self, bytes: usize) -> Result<(), Status> {
        if self.try_resize(bytes) {
            return Ok(());
        }
        self.account.check_size(self.lane, bytes)?;
        self.shrink(0);
        // Waiting for memory is rare. Its future is boxed, because it would otherwise enlarge the future of every call.
        Box::pin(self.wait_for(bytes)).await;
        Ok(())
    }

    async fn wait_for(&mut self, bytes: usize) {
        let (started, account) = (Instant::now(), self.account.clone());
        let (budget, pool) = (account.budget(), account.budget().pool(self.lane));
        budget.shortage.notify_one();
        // Holding this slot keeps the connection's later calls waiting, so the pool's queue has at most one call per
        // connection.
        let _connection_slot = account.share(self.lane).take(bytes).await;
        self.bytes = bytes;
        drop(pool.main.take(bytes).await);
        self.from_main = bytes;
        if let Some(metrics) = &budget.metrics {
            metrics
                .wait_seconds
                .with_label_values(&[pool.kind.name()])
                .observe(started.elapsed().as_secs_f64());
        }
    }

    /// Tries to take `more` bytes from the pool's reserve, which is set aside for connections that hold little memory.
    pub(super) fn try_add_light(&mut self, more: usize) -> bool {
        let (share, pool) = (self.account.share(self.lane), self.account.budget().pool(self.lane));
        let held = share.used() + more;
        if held > GUARANTEED_BYTES {
            return held <= pool.light_bytes && self.try_add_reserve(more);
        }
        pool.reserve.overdraw(more);
        self.count_reserve(more);
        true
    }

    pub(super) fn try_add_reserve(&mut self, more: usize) -> bool {
        let is_taken = self.account.budget().pool(self.lane).reserve.try_take(more);
        if is_taken {
            self.count_reserve(more);
        }
        is_taken
    }

    fn count_reserve(&mut self, more: usize) {
        self.account.share(self.lane).overdraw(more);
        self.bytes += more;
        self.from_reserve += more;
    }

    fn try_add(&mut self, more: usize) -> bool {
        let (share, pool) = (self.account.share(self.lane), self.account.budget().pool(self.lane));
        if !share.try_take(more) {
            return false;
        }
        if !pool.main.try_take(more) {
            share.give_back(more);
            return false;
        }
        self.bytes += more;
        self.from_main += more;
        true
    }

    fn shrink(&mut self, bytes: usize) {
        let less = self.bytes - bytes;
        if less == 0 {
            return;
        }
        let pool = self.account.budget().pool(self.lane);
        let from_main = less.min(self.from_main);
        let from_reserve = (less - from_main).min(self.from_reserve);
        self.account.share(self.lane).give_back(less);
        if from_main > 0 {
            pool.main.give_back(from_main);
        }
        if from_reserve > 0 {
            pool.reserve.give_back(from_reserve);
        }
        (self.bytes, self.from_main, self.from_reserve) =
            (bytes, self.from_main - from_main, self.from_reserve - from_reserve);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

/// The permit of a write. A cancelled write stays in the proposal queue, so dropping this releases the memory only
/// after a short delay. Without the delay, a client could fill that queue by cancelling its writes.
pub(crate) struct WritePermit(Option<Permit>);

impl WritePermit {
    pub fn new(permit: Permit) -> Self {
        Self(Some(permit))
    }

    /// Marks the write as completed, and returns a plain permit that releases its memory without delay.
    pub fn finish(mut self) -> Permit {
        self.0.take().expect("only this and the drop take the permit")
    }
}

impl Drop for WritePermit {
    fn drop(&mut self) {
        if let Some(permit) = self.0.take().filter(|permit| permit.bytes > 0)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                tokio::time::sleep(CANCELLED_WRITE_TIME).await;
                drop(permit);
            });
        }
    }
}
