//! Holds the inputs to the health rules, and publishes whether this member is healthy. The event loop updates the
//! inputs on each tick. While the loop is blocked on its disk, it can neither update them nor receive heartbeats, so
//! another thread updates them and polls for a leader.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::{DiskFault, Facts, Verdict, evaluate};
use crate::base::ids::{LogIndex, MemberId, Term};

#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The inputs to the health rules and their last result. The lock is taken once per tick and once per health probe.
    record: Mutex<Record>,
    is_unhealthy: watch::Sender<bool>,
}

/// A peer that reports being the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemoteLeader {
    pub id: MemberId,
    pub term: Term,
    pub applied: LogIndex,
}

#[derive(Debug, Default)]
pub(in crate::pipeline::consensus) struct Record {
    pub facts: Facts,
    verdict: Verdict,
    updated: Option<Instant>,
    /// Applied indexes that leaders have reported and this member has not reached, each with its time of receipt.
    /// Oldest first.
    unapplied_reports: VecDeque<(Duration, LogIndex)>,
    /// When the applied index that the leader last reported stops counting as evidence that this member lags.
    report_expiry: Duration,
    /// When the leader's last confirmation that the other voters form a quorum without this member expires.
    quorum_expiry: Duration,
}

impl Health {
    /// Sets the timeouts that the health rules use. Called once, at startup.
    pub fn set_timeouts(&self, election_timeout: Duration, request_timeout: Duration) {
        self.record.lock().facts = Facts { election_timeout, request_timeout, ..Facts::default() };
    }

    pub fn is_unhealthy(&self) -> bool {
        *self.is_unhealthy.borrow()
    }

    /// Returns a receiver that follows the value of `is_unhealthy`.
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_unhealthy.subscribe()
    }

    pub fn fault(&self) -> Option<DiskFault> {
        self.record.lock().verdict.fault
    }

    /// Returns a human-readable reason why this member is unhealthy.
    pub fn unhealthy_reason(&self) -> String {
        self.fault().map_or_else(|| "this member is behind the leader".to_owned(), |fault| fault.to_string())
    }

    /// Lets `observe` update the inputs to the health rules, then evaluates the rules and publishes the result.
    /// `applied` is this member's applied index.
    pub(in crate::pipeline::consensus) fn update(
        &self,
        now: Instant,
        applied: LogIndex,
        observe: impl FnOnce(&mut Record),
    ) -> Verdict {
        let mut record = self.record.lock();
        record.advance_clock(now);
        observe(&mut record);
        record.measure_lag(applied);
        let (before, verdict) = (record.verdict, evaluate(&record.facts, &record.verdict));
        record.verdict = verdict;
        if verdict.is_unhealthy != before.is_unhealthy {
            self.is_unhealthy.send_replace(verdict.is_unhealthy);
        }
        drop(record);
        match verdict.fault {
            _ if verdict.fault == before.fault => {}
            Some(cause) => tracing::warn!(%cause, "this member is degraded and avoids leadership"),
            None => tracing::info!("this member is no longer degraded"),
        }
        if verdict.is_unhealthy && !before.is_unhealthy {
            let cause = self.unhealthy_reason();
            tracing::warn!(
                cause,
                "this member is unhealthy: it cannot keep up, and rejects clients so that they fail over"
            );
        } else if before.is_unhealthy && !verdict.is_unhealthy {
            tracing::info!("this member accepts clients again");
        }
        verdict
    }
}

impl Record {
    /// Records that another member leads, is making progress, and has applied `applied`. The report counts for half the
    /// request timeout, which outlasts an election. If all disks stall, it expires before any member's lag is high
    /// enough to make that member unhealthy.
    pub fn record_leader_report(&mut self, applied: LogIndex, peers_have_quorum: bool) {
        let Facts { now, request_timeout, .. } = self.facts;
        self.report_expiry = now + request_timeout / 2;
        if peers_have_quorum {
            self.quorum_expiry = self.report_expiry;
        }
        if self.unapplied_reports.back().is_none_or(|(_, newest)| *newest < applied) {
            self.unapplied_reports.push_back((now, applied));
        }
    }

    /// Discards the progress and quorum reports from earlier leaders' heartbeats. Called while this member is the
    /// leader.
    pub fn forget_leader(&mut self) {
        (self.report_expiry, self.quorum_expiry) = (Duration::ZERO, Duration::ZERO);
    }

    /// Advances the monitor's clock, skipping most of any long gap between updates, so that a paused process does not
    /// resume as unhealthy.
    fn advance_clock(&mut self, now: Instant) {
        let before = self.updated.unwrap_or(now);
        self.updated = Some(before.max(now));
        self.facts.now += now.saturating_duration_since(before).min(self.facts.request_timeout / 4);
    }

    fn measure_lag(&mut self, applied: LogIndex) {
        let Facts { now, request_timeout, .. } = self.facts;
        let has_report = now < self.report_expiry;
        while self.unapplied_reports.front().is_some_and(|(_, index)| !has_report || *index <= applied) {
            self.unapplied_reports.pop_front();
        }
        // Of the leader's applied indexes that this member has not reached, keep only one that is older than the
        // request timeout. One proves the lag, and this bounds the list.
        while self.unapplied_reports.get(1).is_some_and(|(received, _)| now - *received >= request_timeout) {
            self.unapplied_reports.pop_front();
        }
        let lag = self.unapplied_reports.front().map_or(Duration::ZERO, |(received, _)| now - *received);
        self.facts.lag = has_report.then_some(lag);
        self.facts.peers_have_quorum = now < self.quorum_expiry;
    }
}
