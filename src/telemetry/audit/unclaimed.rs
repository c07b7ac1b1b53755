//! Decides whether a `call` line or an `applied` line reports a revision. The apply thread *offers* an `applied` line
//! for the revision. The task that serves the write knows more about the caller, so if it learns the outcome, it writes
//! a `call` line and *claims* the revision. An offered line is held until no write in flight can claim it.

use std::collections::{BTreeSet, VecDeque};

use crate::base::ids::Revision;

/// The apply thread's audit log line for a revision is held back in case the client's call reports that revision
/// itself. If more than this many bytes are held behind the oldest line, that line is written anyway, and its revision
/// may get two lines. The oldest line's own size is not counted, or a large write would always get two lines, and the
/// second could overflow the output queue.
const MAX_HELD_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Unclaimed {
    next_ticket: u64,
    /// The tickets (sequence numbers) of the writes in flight.
    open: BTreeSet<u64>,
    /// The apply thread's audit log lines, in revision order, that are held back because a write in flight may still
    /// report the same revision itself.
    held: VecDeque<Offer>,
    held_bytes: usize,
    claimed: BTreeSet<Revision>,
}

struct Offer {
    revision: Revision,
    line: String,
    /// Writes with this sequence number or a higher one started after the change was applied, so they cannot have
    /// caused it.
    later_ticket: u64,
}

impl Unclaimed {
    /// Registers a write that is about to be proposed, and returns its sequence number.
    pub fn begin(&mut self) -> u64 {
        self.open.insert(self.next_ticket);
        self.next_ticket += 1;
        self.next_ticket - 1
    }

    /// Unregisters a finished write. `claim` is the revision that the write reports in its own audit log line, if any.
    /// Calls `write` with the held lines whose revisions no write in flight can still report.
    pub fn end(&mut self, ticket: u64, claim: Option<Revision>, write: impl FnMut(&str)) {
        self.open.remove(&ticket);
        self.claimed.extend(claim);
        self.release(write);
    }

    pub fn offer(&mut self, revision: Revision, line: String, write: impl FnMut(&str)) {
        self.held_bytes += line.len();
        self.held.push_back(Offer { revision, line, later_ticket: self.next_ticket });
        self.release(write);
    }

    pub fn release_all(&mut self, write: impl FnMut(&str)) {
        self.open.clear();
        self.release(write);
    }

    fn release(&mut self, mut write: impl FnMut(&str)) {
        let oldest = self.open.first().copied().unwrap_or(u64::MAX);
        while let Some(Offer { revision, line, later_ticket }) = self.held.front() {
            let is_claimed = self.claimed.contains(revision);
            if !is_claimed && oldest < *later_ticket && self.held_bytes - line.len() <= MAX_HELD_BYTES {
                return;
            }
            if !is_claimed {
                write(line);
            }
            // Forget that a call has reported this revision, and likewise for older revisions that a call reported only
            // after their held lines were written.
            while self.claimed.first().is_some_and(|claimed| claimed <= revision) {
                self.claimed.pop_first();
            }
            self.held_bytes -= line.len();
            self.held.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        /// Each revision gets one audit log line, in whatever order writes start, are applied, get a line from the
        /// apply thread, and finish. Some finish without learning their outcome.
        #[test]
        fn each_revision_gets_exactly_one_line(steps in proptest::collection::vec((0..5, 0..8usize), 0..200)) {
            let (mut unclaimed, mut lines) = (Unclaimed::default(), Vec::<i64>::new());
            let (mut writes, mut applied, mut offered) = (Vec::<(u64, Option<Revision>)>::new(), 0, 0);
            let drain = std::iter::repeat_n((2, 0), 200).chain(std::iter::repeat_n((3, 0), 200));
            for (step, index) in steps.into_iter().chain(drain) {
                let mut write = |line: &str| lines.push(line.parse().expect("a number"));
                match step {
                    0 => writes.push((unclaimed.begin(), None)),
                    1 => {
                        applied += 1;
                        if let Some((_, outcome @ None)) = writes.get_mut(index) {
                            *outcome = Some(Revision(applied));
                        }
                    }
                    2 if offered < applied => {
                        offered += 1;
                        unclaimed.offer(Revision(offered), offered.to_string(), write);
                    }
                    3 | 4 if index < writes.len() => {
                        let (ticket, outcome) = writes.remove(index);
                        let claim = outcome.filter(|_| step == 3);
                        claim.iter().for_each(|claim| write(&claim.0.to_string()));
                        unclaimed.end(ticket, claim, write);
                    }
                    _ => {}
                }
            }
            lines.sort_unstable();
            prop_assert_eq!(lines, (1..=applied).collect::<Vec<_>>());
            prop_assert!(unclaimed.claimed.is_empty() && unclaimed.held_bytes == 0);
        }
    }

    #[test]
    fn a_stuck_write_holds_only_limited_memory() {
        let (mut unclaimed, mut written) = (Unclaimed::default(), 0);
        unclaimed.begin();
        for revision in 1..=10 {
            unclaimed.offer(Revision(revision), " ".repeat(MAX_HELD_BYTES / 4), |_| written += 1);
        }
        assert_eq!(written, 5);
    }
}
