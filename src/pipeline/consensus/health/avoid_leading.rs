//! Decides when a leader with `--avoid-leading` transfers leadership. This module reads no clock and sends no messages.
//!
//! Each attempt blocks writes. A successor must therefore have been ready for a while, and attempts are rare even if
//! that successor keeps crashing. The flag does not affect elections, because its member may be the only one with all
//! entries.

use std::time::{Duration, Instant};

use crate::base::ids::{MemberId, Term};

/// Leadership is transferred only to a member that was ready to lead in this many consecutive checks. One check runs
/// per election timeout.
const READY_CHECKS: u32 = 10;
/// The number of election timeouts after a transfer attempt, successful or not, before this member makes another.
const COOLDOWN_TIMEOUTS: u32 = 600;

#[derive(Default)]
pub(crate) struct AvoidLeading {
    term: Term,
    /// The members that were ready to take over leadership at the last check, each with its number of consecutive
    /// passed checks in `term`.
    streaks: Vec<(MemberId, u32)>,
    next_check: Option<Instant>,
    cooldown_until: Option<Instant>,
}

impl AvoidLeading {
    /// Returns the member to transfer leadership to now, if any. `ready` lists the preferred successors, best first.
    pub fn choose(
        &mut self,
        ready: &[MemberId],
        term: Term,
        now: Instant,
        election_timeout: Duration,
    ) -> Option<MemberId> {
        if self.next_check > Some(now) {
            return None;
        }
        let before = if term == self.term { &self.streaks[..] } else { &[] };
        let streak = |id| before.iter().find(|(known, _)| *known == id).map_or(0, |(_, checks)| *checks);
        self.streaks = ready.iter().map(|&id| (id, streak(id).saturating_add(1))).collect();
        (self.term, self.next_check) = (term, Some(now + election_timeout));
        let (successor, _) = self.streaks.iter().find(|(_, checks)| *checks >= READY_CHECKS)?;
        (self.cooldown_until <= Some(now)).then_some(*successor)
    }

    /// Starts the cooldown after a transfer attempt. The cooldown continues across term changes.
    pub fn start_cooldown(&mut self, now: Instant, election_timeout: Duration) {
        self.cooldown_until = Some(now + COOLDOWN_TIMEOUTS * election_timeout);
    }
}
