//! Monitors the pools while calls are waiting for memory. It logs the client that holds the most, and closes *stalled*
//! connections, which hold memory without reading or sending. A blocked response is not polled, so it cannot enforce a
//! timeout itself.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Account, Budget, Lane, Pool, PoolKind};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a client may hold memory without reading or sending while the memory pool is full. After that, its
/// connection is closed.
pub(super) const MAX_STALL: Duration = Duration::from_secs(2);
/// How long a client may hold memory without reading or sending if only its own calls are waiting.
pub(super) const MAX_SELF_BLOCKING_STALL: Duration = Duration::from_secs(30);
/// The minimum interval between two warnings that the same memory pool is short.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct ShortageMonitor {
    /// Tracks the connections that hold memory for data which the client has yet to send or read (open transfers). Maps
    /// each account number and category of memory use to its count of completed transfers, and the time when that count
    /// last changed.
    stalls: HashMap<(u64, usize), (u64, Instant)>,
    warned_at: [Option<Instant>; PoolKind::ALL.len()],
}

impl Budget {
    /// Warns about memory shortages and closes stalled connections, until the future is dropped. Sleeps while no call
    /// is waiting for memory.
    pub async fn watch_shortages(self: Arc<Self>) {
        let mut monitor = ShortageMonitor::default();
        loop {
            self.shortage.notified().await;
            while monitor.check(&self) {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }
}

impl ShortageMonitor {
    /// Warns about each pool that is short of memory, and closes its stalled connections. Returns whether any pool is
    /// short.
    fn check(&mut self, budget: &Budget) -> bool {
        let accounts: Vec<_> =
            budget.accounts.lock().values().filter_map(Weak::upgrade).map(Account).collect();
        let (earlier, mut any_waits) = (std::mem::take(&mut self.stalls), false);
        for pool in &budget.pools {
            let is_full = pool.was_full.swap(false, Ordering::Relaxed) || pool.main.has_waiters();
            let lanes = || Lane::ALL.into_iter().filter(|lane| lane.pool() == pool.kind);
            let shares = || accounts.iter().flat_map(|account| lanes().map(move |lane| (account, lane)));
            if !is_full && !shares().any(|(account, lane)| account.share(lane).has_waiters()) {
                continue;
            }
            any_waits = true;
            if let Some((account, lane)) = shares().max_by_key(|(account, lane)| account.share(*lane).used())
            {
                self.warn(pool, account, account.share(lane).used());
            }
            for (account, lane) in shares() {
                let Some(stall) = self.stall_time(account, lane, &earlier) else { continue };
                let blocks_itself = account.share(lane).has_waiters() && stall >= MAX_SELF_BLOCKING_STALL;
                let blocks_others = is_full && stall >= MAX_STALL;
                if blocks_itself || blocks_others {
                    close(account, lane, stall);
                }
            }
        }
        any_waits
    }

    /// Returns the time since the client last finished sending or reading data whose memory is charged to `lane`.
    /// Returns `None` if no such data is pending, or if the client holds only a little memory.
    fn stall_time(
        &mut self,
        account: &Account,
        lane: Lane,
        earlier: &HashMap<(u64, usize), (u64, Instant)>,
    ) -> Option<Duration> {
        let (state, key) = (&account.0.lanes[lane as usize], (account.0.number, lane as usize));
        if state.open_transfers.load(Ordering::Relaxed) == 0 || state.share.used() <= super::SMALL_BYTES {
            return None;
        }
        let done = state.done_transfers.load(Ordering::Relaxed);
        let unchanged = earlier.get(&key).filter(|(before, _)| *before == done);
        let since = unchanged.map_or_else(Instant::now, |(_, since)| *since);
        self.stalls.insert(key, (done, since));
        Some(since.elapsed())
    }

    fn warn(&mut self, pool: &Pool, largest: &Account, bytes: usize) {
        let warned_at = &mut self.warned_at[pool.kind as usize];
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            let (pool, client) = (pool.kind.name(), &largest.0.client);
            tracing::warn!(pool, client, bytes, "clients are short of memory; this one holds the most");
        }
    }
}

fn close(account: &Account, lane: Lane, stall: Duration) {
    if !account.close() {
        return;
    }
    let (pool, client, bytes) = (lane.pool().name(), &account.0.client, account.share(lane).used());
    if let Some(metrics) = &account.budget().metrics {
        metrics.closed_connections.with_label_values(&[pool]).inc();
    }
    tracing::warn!(
        pool,
        client,
        bytes,
        pause = ?stall,
        "closed a stalled connection because other clients are waiting for memory"
    );
}
