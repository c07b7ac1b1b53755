//! Restores the order of appends from etcd 3.7.1, which sends each batch of raft messages in reverse.
//!
//! Raft rejects an append that arrives before its predecessor. The leader then probes and resends its whole backlog,
//! again in reverse, so the traffic grows with the square of the backlog. This module only delays, reorders and drops
//! messages, as any network may.

use std::collections::VecDeque;
use std::time::Duration;

use super::super::outbound::STANDBY_RESPONSE_INTERVAL;
use crate::wire::etcd_raft::{EtcdEntry, EtcdMessage};

/// If nothing arrives for this long, the missing append that the held out-of-order appends wait for counts as lost. The
/// held appends are then passed on, so that raft rejects them and the leader resends the missing entries.
pub(super) const MAX_SILENCE: Duration = Duration::from_millis(500);
// Each heartbeat response may trigger another empty append, which restarts the timeout for a missing append
// (`MAX_SILENCE`). That timeout must therefore expire between two responses.
const _: () = assert!(MAX_SILENCE.as_millis() < STANDBY_RESPONSE_INTERVAL.as_millis());
/// Size at which a batch of messages for consensus is complete. Consensus writes each batch as part of one WAL record,
/// which must fit into a segment.
const BATCH_BYTES: usize = 1 << 20;

pub(super) struct AppendOrder {
    /// Index of the last entry in the last append that was released to raft.
    released_through: u64,
    /// Contiguous appends in ascending order, which are held back because the append before them has not arrived.
    held: VecDeque<EtcdMessage>,
    held_bytes: usize,
    max_bytes: usize,
}

impl AppendOrder {
    pub fn new(max_bytes: usize) -> Self {
        Self { released_through: 0, held: VecDeque::new(), held_bytes: 0, max_bytes }
    }

    pub fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Accepts the next append from the stream, and adds to `ready` all appends that raft should receive now.
    /// `committed` is this member's commit index.
    pub fn push(&mut self, append: EtcdMessage, committed: u64, ready: &mut Vec<EtcdMessage>) {
        // An empty append only updates the commit index, and may arrive after the entries that follow it. It need not
        // wait.
        if append.entries.is_empty() && append.index <= self.released_through && !self.is_holding() {
            return ready.push(append);
        }
        if self.held.front().is_some_and(|first| first.index != last_index(&append)) {
            self.release(ready);
        }
        let has_predecessor = append.index == self.released_through || append.index <= committed;
        self.held_bytes += bytes_of(&append);
        self.held.push_front(append);
        // While the held appends exceed their size limit, drop those with the highest indexes. The leader resends them
        // later.
        while self.held_bytes > self.max_bytes && self.held.len() > 1 {
            self.held_bytes -= self.held.pop_back().as_ref().map_or(0, bytes_of);
        }
        if has_predecessor {
            self.release(ready);
        }
    }

    pub fn release(&mut self, ready: &mut Vec<EtcdMessage>) {
        self.released_through = self.held.back().map_or(self.released_through, last_index);
        self.held_bytes = 0;
        ready.extend(self.held.drain(..));
    }
}

/// Removes and returns messages from the front of `ready`, until their total size reaches `BATCH_BYTES`.
pub(super) fn take_batch(ready: &mut Vec<EtcdMessage>) -> Vec<EtcdMessage> {
    let mut bytes = 0;
    let last = ready.iter().position(|message| {
        bytes += bytes_of(message);
        bytes >= BATCH_BYTES
    });
    let rest = last.map(|last| ready.split_off(last + 1)).unwrap_or_default();
    std::mem::replace(ready, rest)
}

fn last_index(append: &EtcdMessage) -> u64 {
    append.index.saturating_add(append.entries.len() as u64)
}

fn bytes_of(append: &EtcdMessage) -> usize {
    size_of::<EtcdMessage>()
        + append.entries.len() * size_of::<EtcdEntry>()
        + prost::Message::encoded_len(append)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes `appends` into `order`, and returns those that it releases. Each append is given as the index before its
    /// entries and its last index. Each entry has 10 KB, and the commit index is 1.
    fn released(order: &mut AppendOrder, appends: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let mut ready = Vec::new();
        for &(index, last) in appends {
            let entry = |index| EtcdEntry { index, data: vec![0; 10_000].into(), ..EtcdEntry::default() };
            let entries = (index + 1..=last).map(entry).collect();
            order.push(EtcdMessage { index, entries, ..EtcdMessage::default() }, 1, &mut ready);
        }
        ready.iter().map(|append| (append.index, last_index(append))).collect()
    }

    #[test]
    fn ordered_and_repeated_appends_pass_at_once() {
        let mut order = AppendOrder::new(0);
        for append in [(1, 9), (9, 9), (9, 12), (9, 9), (12, 13), (1, 8), (8, 10)] {
            assert_eq!(released(&mut order, &[append]), [append]);
        }
    }

    #[test]
    fn a_reversed_batch_is_sorted() {
        let appends = [(0, 1), (5, 5), (3, 5), (3, 3), (1, 3), (6, 7), (5, 6)];
        let sorted = [(0, 1), (1, 3), (3, 3), (3, 5), (5, 5), (5, 6), (6, 7)];
        assert_eq!(released(&mut AppendOrder::new(1 << 20), &appends), sorted);
    }

    #[test]
    fn a_real_gap_is_released_by_the_next_append() {
        for next in [(6, 7), (1, 2)] {
            let mut order = AppendOrder::new(1 << 20);
            assert_eq!(released(&mut order, &[(0, 1), (5, 6)]), [(0, 1)]);
            assert!(order.is_holding());
            assert_eq!(released(&mut order, &[next]), [(5, 6), next]);
        }
    }

    #[test]
    fn the_batch_after_a_gap_is_sorted() {
        let appends = [(0, 1), (8, 9), (6, 10), (3, 6), (1, 3)];
        assert_eq!(
            released(&mut AppendOrder::new(1 << 20), &appends),
            [(0, 1), (8, 9), (1, 3), (3, 6), (6, 10)]
        );
    }

    #[test]
    fn released_appends_are_delivered_in_small_batches() {
        let entries = vec![EtcdEntry { data: vec![0; BATCH_BYTES / 2].into(), ..EtcdEntry::default() }];
        let mut ready = vec![EtcdMessage { entries, ..EtcdMessage::default() }; 5];
        assert_eq!([(); 4].map(|()| take_batch(&mut ready).len()), [2, 2, 1, 0]);
    }

    #[test]
    fn the_newest_appends_are_dropped_at_the_limit() {
        let appends = [(0, 1), (4, 5), (3, 4), (2, 3), (1, 2)];
        assert_eq!(released(&mut AppendOrder::new(25_000), &appends), [(0, 1), (1, 2), (2, 3)]);
    }
}
