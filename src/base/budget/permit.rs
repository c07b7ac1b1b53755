//! Memory that a connection holds. Owns the order in which a pool's parts are asked for it.

use std::time::{Duration, Instant};

use tonic::Status;

use super::{Account, Lane};

/// A connection always gets this much in each lane. Its slot among the connections pays for that.
const GUARANTEED_BYTES: usize = 32 << 10;
/// The time for which a cancelled write keeps its permit.
const CANCELLED_WRITE_TIME: Duration = Duration::from_millis(250);

/// The memory returns when this is dropped.
pub(crate) struct Permit {
    account: Account,
    lane: Lane,
    /// Bytes of the connection's share. Except during a wait, they are the sum of the two others.
    bytes: usize,
    from_main: usize,
    from_reserve: usize,
}

impl Permit {
    pub(super) fn empty(account: Account, lane: Lane) -> Self {
        Self { account, lane, bytes: 0, from_main: 0, from_reserve: 0 }
    }

    /// Changes the size if that needs no wait.
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes {
            self.shrink(bytes);
            return true;
        }
        self.try_add_light(bytes - self.bytes) || self.try_add(bytes - self.bytes)
    }

    /// Grows to at least this size, in the pool for calls.
    ///
    /// # Errors
    /// If the memory is not free. Clients retry reads and watches after this code.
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

    /// Changes the size, for memory that exists already. Later calls wait longer.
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

    /// Changes the size. If that needs a wait, the permit is empty meanwhile.
    ///
    /// # Errors
    /// If no request may have this size.
    pub async fn resize(&mut self, bytes: usize) -> Result<(), Status> {
        if self.try_resize(bytes) {
            return Ok(());
        }
        self.account.check_size(self.lane, bytes)?;
        self.shrink(0);
        // Boxed, because it would enlarge the futures of all calls.
        Box::pin(self.wait_for(bytes)).await;
        Ok(())
    }

    async fn wait_for(&mut self, bytes: usize) {
        let (started, account) = (Instant::now(), self.account.clone());
        let (budget, pool) = (account.budget(), account.budget().pool(self.lane));
        budget.shortage.notify_one();
        // The connection's next call stays behind this one, so the pool's queue has one call per connection.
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

    /// Takes memory that is set aside for connections which hold little.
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

/// The permit of a write. A cancelled write stays in the log's queue, so its permit returns a little later. Otherwise a
/// client that cancels its writes could fill that queue.
pub(crate) struct WritePermit(Option<Permit>);

impl WritePermit {
    pub fn new(permit: Permit) -> Self {
        Self(Some(permit))
    }

    /// The write has its outcome.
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
