//! Decides when a *reluctant* leader, which has `--avoid-leading`, hands over. It has no clock and sends nothing.
//!
//! Writes wait during each attempt. So a successor must have been ready for a while, and attempts are rare, even if
//! that successor keeps crashing. Elections are not affected, because a reluctant member may be the only one that has
//! all entries.

use std::time::{Duration, Instant};

use crate::base::ids::{MemberId, Term};

/// A successor must be ready in this many checks in a row. There is one check per election timeout.
const READY_CHECKS: u32 = 10;
/// The election timeouts after an attempt, successful or not, in which this member makes no other.
const COOLDOWN_TIMEOUTS: u32 = 600;

#[derive(Default)]
pub(crate) struct AvoidLeading {
    term: Term,
    /// The successors of the last check, each with the number of checks in a row that it has passed in `term`.
    streaks: Vec<(MemberId, u32)>,
    next_check: Option<Instant>,
    cooldown_until: Option<Instant>,
}

impl AvoidLeading {
    /// The member to hand over to now. `ready` has the preferred successors, with the best first.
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

    /// Called after an attempt. The pause outlasts the term.
    pub fn start_cooldown(&mut self, now: Instant, election_timeout: Duration) {
        self.cooldown_until = Some(now + COOLDOWN_TIMEOUTS * election_timeout);
    }
}
