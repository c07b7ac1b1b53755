//! Counts the client traffic of the last minute, by key prefix and by client.
//!
//! Each thread counts into its own `Tally`, so cores share no counters. The tallies are periodically merged into a
//! sliding window of five-second *slices*. A tally has a bounded number of rows: as it fills, new keys are counted
//! under shorter prefixes, and new connections under their host.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::base::prefix;
use crate::wire::usage::{ClientLoad, PrefixLoad, Traffic};

/// The duration of one slice of the sliding window. `LoadCounter::end_slice` must be called at this interval.
pub(crate) const SLICE: Duration = Duration::from_secs(5);
const SLICES: usize = 12;
/// The number of leading key segments by which traffic is counted, as in `/registry/pods/default/`.
const COUNTED_PARTS: usize = 3;
/// The number of leading key segments that a report shows by default.
const SHOWN_PARTS: usize = 2;
const MAX_PREFIX_BYTES: usize = 128;
/// Each time a table of traffic counts grows by this many rows, its new rows become coarser: shorter prefixes and,
/// later, hosts instead of connections.
const ROWS_PER_STEP: usize = 128;
/// A connection with fewer calls than this in the last minute is reported as part of its host.
const MIN_CALLS: i64 = 10;

/// One thread's handle for counting traffic. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LoadCounter {
    local: Arc<Mutex<Tally>>,
    window: Arc<Mutex<Window>>,
}

struct Window {
    threads: Vec<Arc<Mutex<Tally>>>,
    /// The time slices with their start times, oldest first. The last slice is still being filled.
    slices: VecDeque<(Instant, Tally)>,
}

#[derive(Default)]
struct Tally {
    prefixes: BTreeMap<Box<[u8]>, Traffic>,
    /// The user and traffic of each client. An address with port 0 aggregates a host's connections. `None` aggregates
    /// clients that have no address, or that arrived when the map was full.
    clients: BTreeMap<Option<SocketAddr>, (String, Traffic)>,
}

/// The traffic of the last minute.
pub(crate) struct RecentLoad {
    pub time: Duration,
    tally: Tally,
}

impl Default for LoadCounter {
    fn default() -> Self {
        let local = Arc::default();
        let slices = [(Instant::now(), Tally::default())].into();
        Self { window: Arc::new(Mutex::new(Window { threads: vec![Arc::clone(&local)], slices })), local }
    }
}

impl LoadCounter {
    pub fn for_one_thread(&self) -> Self {
        let local = Arc::default();
        self.window.lock().threads.push(Arc::clone(&local));
        Self { local, window: self.window.clone() }
    }

    /// Counts one call. Returns whether the client got a new entry in the traffic counts, in which case the caller
    /// should supply its user name with `set_user`.
    pub fn count(&self, key: &[u8], client: Option<SocketAddr>, traffic: &Traffic) -> bool {
        let mut local = self.local.lock();
        local.add_prefix(&key[..key.len().min(MAX_PREFIX_BYTES)], traffic, ROWS_PER_STEP);
        local.add_client(client, ("", traffic), ROWS_PER_STEP)
    }

    pub fn set_user(&self, client: Option<SocketAddr>, user: String) {
        if let Some(row) = self.local.lock().clients.get_mut(&client) {
            row.0 = user;
        }
    }

    pub fn end_slice(&self) {
        let mut window = self.window.lock();
        window.collect();
        if window.slices.len() > SLICES {
            window.slices.pop_front();
        }
        window.slices.push_back((Instant::now(), Tally::default()));
    }

    pub fn recent(&self) -> RecentLoad {
        let (mut window, mut tally) = (self.window.lock(), Tally::default());
        window.collect();
        window.slices.iter().for_each(|(_, slice)| tally.merge(slice, usize::MAX));
        RecentLoad { time: window.slices[0].0.elapsed(), tally }
    }
}

impl Window {
    fn collect(&mut self) {
        let Some((_, open)) = self.slices.back_mut() else { return };
        for thread in &self.threads {
            let counted = std::mem::take(&mut *thread.lock());
            open.merge(&counted, 4 * ROWS_PER_STEP);
        }
    }
}

impl Tally {
    fn merge(&mut self, other: &Self, rows_per_step: usize) {
        other.prefixes.iter().for_each(|(prefix, traffic)| self.add_prefix(prefix, traffic, rows_per_step));
        for (client, (user, traffic)) in &other.clients {
            self.add_client(*client, (user, traffic), rows_per_step);
        }
    }

    fn add_prefix(&mut self, key: &[u8], traffic: &Traffic, rows_per_step: usize) {
        if let Some(row) = self.prefixes.get_mut(prefix::first_parts(key, COUNTED_PARTS)) {
            return add(row, traffic);
        }
        let parts = COUNTED_PARTS.saturating_sub(self.prefixes.len() / rows_per_step);
        add(self.prefixes.entry(prefix::first_parts(key, parts).into()).or_default(), traffic);
    }

    /// Adds a client's traffic. Returns whether a new entry was created for this client alone.
    fn add_client(
        &mut self,
        client: Option<SocketAddr>,
        (user, traffic): (&str, &Traffic),
        rows_per_step: usize,
    ) -> bool {
        if let Some(row) = self.clients.get_mut(&client) {
            add(&mut row.1, traffic);
            return false;
        }
        let name = match self.clients.len() / rows_per_step {
            0 | 1 => client,
            2 => client.map(host),
            _ => None,
        };
        let user = if name == client { user } else { "" };
        add(
            &mut self.clients.entry(name).or_insert_with(|| (user.to_owned(), Traffic::default())).1,
            traffic,
        );
        name == client
    }
}

impl RecentLoad {
    /// Returns the traffic of each child prefix of `parent`, busiest first. If `parent` is empty, keys are grouped by
    /// their first two path segments (`SHOWN_PARTS`), as in `/registry/pods/`.
    pub fn prefixes(&self, parent: &[u8], is_visible: impl Fn(&[u8]) -> bool) -> Vec<PrefixLoad> {
        let mut totals = BTreeMap::new();
        for (counted, traffic) in &self.tally.prefixes {
            if counted.starts_with(parent) && is_visible(counted) {
                let name = match parent {
                    [] => prefix::first_parts(counted, SHOWN_PARTS),
                    _ => prefix::child(counted, parent.len()),
                };
                add(totals.entry(name).or_default(), traffic);
            }
        }
        let row =
            |(name, traffic)| PrefixLoad { prefix: Bytes::copy_from_slice(name), traffic: Some(traffic) };
        busiest_first(totals).map(row).collect()
    }

    /// Returns the traffic of each client, busiest first.
    pub fn clients(&self) -> Vec<ClientLoad> {
        let mut totals = BTreeMap::new();
        for (client, (user, traffic)) in &self.tally.clients {
            let is_small = traffic.reads + traffic.writes < MIN_CALLS;
            add(
                totals.entry((if is_small { client.map(host) } else { *client }, user)).or_default(),
                traffic,
            );
        }
        let row = |((client, user), traffic): ((Option<SocketAddr>, &String), _)| {
            let address = match client {
                Some(client) if client.port() == 0 => client.ip().to_string(),
                Some(client) => client.to_string(),
                None => "others".to_owned(),
            };
            ClientLoad { address, user: user.clone(), traffic: Some(traffic) }
        };
        busiest_first(totals).map(row).collect()
    }
}

/// Returns the longest prefix under which the traffic of `key` can be counted.
pub(crate) fn counted_prefix(key: &[u8]) -> &[u8] {
    prefix::first_parts(&key[..key.len().min(MAX_PREFIX_BYTES)], COUNTED_PARTS)
}

/// Sorts rows by descending load. A call weighs as much as 4 KiB of data, so one large list request ranks above many
/// small calls.
fn busiest_first<K>(totals: BTreeMap<K, Traffic>) -> impl Iterator<Item = (K, Traffic)> {
    let mut rows: Vec<_> = totals.into_iter().collect();
    rows.sort_by_key(|(_, load)| {
        Reverse(((load.reads + load.writes) << 12) + load.read_bytes + load.written_bytes)
    });
    rows.into_iter()
}

fn host(client: SocketAddr) -> SocketAddr {
    SocketAddr::new(client.ip(), 0)
}

pub(crate) fn add(total: &mut Traffic, traffic: &Traffic) {
    total.reads += traffic.reads;
    total.writes += traffic.writes;
    total.read_bytes += traffic.read_bytes;
    total.written_bytes += traffic.written_bytes;
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: Traffic = Traffic { reads: 0, writes: 1, read_bytes: 0, written_bytes: 9 };

    fn writes(traffic: Option<Traffic>) -> i64 {
        traffic.expect("each row has traffic").writes
    }

    #[test]
    fn traffic_expires_after_a_minute() {
        let counter = LoadCounter::default();
        counter.for_one_thread().count(b"/a/b/c/d", None, &WRITE);
        (0..SLICES).for_each(|_| counter.end_slice());
        let rows = counter.recent().prefixes(b"", |_| true);
        assert_eq!(rows, [PrefixLoad { prefix: "/a/b/".into(), traffic: Some(WRITE) }]);
        counter.end_slice();
        assert_eq!(counter.recent().prefixes(b"", |_| true), []);
    }

    #[test]
    fn many_distinct_names_get_coarser_rows_and_keep_the_totals() {
        let counter = LoadCounter::default();
        for number in 0..100_000_u32 {
            let client = SocketAddr::from(((number / 2).to_be_bytes(), number as u16));
            counter.count(
                format!("/{}/{}/{number}/key", number / 100, number / 10).as_bytes(),
                Some(client),
                &WRITE,
            );
        }
        let recent = counter.recent();
        let (prefixes, clients) = (recent.prefixes(b"", |_| true), recent.clients());
        assert!(recent.tally.prefixes.len().max(recent.tally.clients.len()) <= 3 * ROWS_PER_STEP + 2);
        assert_eq!(prefixes.iter().map(|row| writes(row.traffic)).sum::<i64>(), 100_000);
        assert_eq!(clients.iter().map(|row| writes(row.traffic)).sum::<i64>(), 100_000);
    }
}
