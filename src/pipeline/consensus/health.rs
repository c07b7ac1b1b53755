//! The rules of health, as one pure function from facts to a verdict. `monitor` keeps the facts and publishes the
//! verdict. There are three words:
//!
//! - A *slow* member can lead, but it is the second choice.
//! - An *unfit* member has a disk that stops its writes, so it should not lead.
//! - A *sick* member looks dead to clients, so that they use another member. Raft is not affected.
//!
//! Sickness needs proof that a leader goes on without this member. So a single member, a working leader and a member
//! without a leader are never sick, and neither is anybody when all disks hang.

mod monitor;
mod reluctance;

use std::time::Duration;

use super::DiskFault;
use crate::storage::wal::Shortage;

pub(crate) use monitor::{Health, OtherLeader};
pub(super) use reluctance::Reluctance;

/// A disk hangs if it holds up one piece of work for this many election timeouts, and for `MIN_HANG_TIME`.
const HANG_TIMEOUTS: u32 = 5;
const MIN_HANG_TIME: Duration = Duration::from_secs(5);
/// A fault may return, so a member stays slow for this many election timeouts.
const RECOVERY_TIMEOUTS: u32 = 10;
/// An unfit member campaigns after this many election timeouts without a leader. It may be the only one with all entries.
const RESTRAINT_TIMEOUTS: u32 = 2;
/// A sick member returns only below this lag. With one threshold for both directions, a member that is too slow for the
/// load would drop its clients and take them back again and again.
const RETURN_LAG: Duration = Duration::from_secs(1);

/// How well a member could lead. The best comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fitness {
    #[default]
    Fit,
    /// The member runs etcd or an earlier release.
    Unknown,
    Slow,
    Unfit,
    /// Further entries also use up the reserve of its store.
    UnfitAndFull,
}

/// What a member knows about itself. Each `_at` is a reading of the monitor's clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    pub now: Duration,
    pub election_timeout: Duration,
    pub request_timeout: Duration,
    pub is_learner: bool,
    pub disks: DiskFacts,
    /// Committed entries that are not applied take too much memory.
    pub apply_is_behind: bool,
    pub had_leader_at: Duration,
    /// How long ago a leader had applied an entry that this member still lacks. `None` unless another member leads and
    /// goes on.
    pub lag: Option<Duration>,
    /// That leader confirms that the other voters are a majority that can write.
    pub others_suffice: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskFacts {
    pub store_is_full: bool,
    pub log_shortage: Option<Shortage>,
    /// How long each disk has held up its present piece of work.
    pub store_wait: Duration,
    pub log_wait: Duration,
    /// The loop has just spent over an election timeout in one turn.
    pub has_waited: bool,
    /// The disk that was much slower than a follower's, see `slow_disk`.
    pub comparison: Option<DiskFault>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    pub fault: Option<DiskFault>,
    pub fitness: Fitness,
    /// As the leader, this member hands over to one that is neither slow nor unfit. That one is better than itself, so
    /// leadership does not circle when all disks have a fault.
    pub hands_over: bool,
    /// As the leader, its progress is proof against its followers.
    pub goes_on: bool,
    pub lets_others_campaign: bool,
    pub is_sick: bool,
    slow_until: Duration,
    hands_over_until: Duration,
}

impl Fitness {
    pub fn is_unfit(self) -> bool {
        self >= Self::Unfit
    }
}

/// `before` is the previous verdict.
pub(super) fn judge(facts: &Facts, before: &Verdict) -> Verdict {
    let Facts { now, election_timeout, disks, .. } = *facts;
    let recovery = RECOVERY_TIMEOUTS * election_timeout;
    let fault = disks.fault(MIN_HANG_TIME.max(HANG_TIMEOUTS * election_timeout));
    // This threshold is far below that of a hang. If a shared disk hangs, the followers are therefore slow before the
    // leader is unfit, and it keeps leading.
    let goes_on = disks.store_wait < election_timeout;
    let is_held_up = fault.is_some() || disks.has_waited || !goes_on;
    let slow_until = if is_held_up { now + recovery } else { before.slow_until };
    let fitness = match fault {
        Some(DiskFault::StoreFull) => Fitness::UnfitAndFull,
        Some(fault) if fault.stops_writes() => Fitness::Unfit,
        _ if now < slow_until || facts.apply_is_behind => Fitness::Slow,
        _ => Fitness::Fit,
    };
    // After a long wait, the next flush may take as long. The followers need some time to report whether they have
    // waited, too.
    let hands_over_until = if disks.has_waited { now + election_timeout } else { before.hands_over_until };
    let hands_over = fitness.is_unfit() || now < hands_over_until;
    let lets_others_campaign =
        fitness.is_unfit() && now < facts.had_leader_at + RESTRAINT_TIMEOUTS * election_timeout;

    // Beyond the request timeout, writes and linearizable reads would time out anyway, so the clients lose little.
    let max_lag = if before.is_sick { RETURN_LAG } else { facts.request_timeout };
    let is_behind = facts.lag.is_some_and(|lag| lag >= max_lag);
    // Here etcd's member would have crashed, so its clients would have left at once.
    let is_full = disks.store_is_full || disks.log_shortage.is_some();
    // The clients of a learner have chosen it.
    let is_sick = !facts.is_learner && (is_behind || is_full && facts.others_suffice);
    Verdict {
        fault,
        fitness,
        hands_over,
        goes_on,
        lets_others_campaign,
        is_sick,
        slow_until,
        hands_over_until,
    }
}

impl DiskFacts {
    fn fault(&self, hang_time: Duration) -> Option<DiskFault> {
        match self.log_shortage {
            _ if self.store_is_full => Some(DiskFault::StoreFull),
            Some(Shortage::Full) => Some(DiskFault::LogFull),
            Some(Shortage::Failing) => Some(DiskFault::LogFails),
            None if self.log_wait >= hang_time => Some(DiskFault::LogHangs),
            None if self.store_wait >= hang_time => Some(DiskFault::StoreHangs),
            None => self.comparison,
        }
    }
}

#[cfg(test)]
mod tests;
