//! Keeps the facts of health, and publishes the verdict. The loop brings new facts at each tick. While it waits for its
//! disk, it can neither do that nor hear a leader, so another thread does both.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::{DiskFault, Facts, Verdict, judge};
use crate::base::ids::{LogIndex, MemberId, Term};

#[derive(Debug, Default)]
pub(crate) struct Health {
    /// Behind a lock, which is taken once per tick and once per probe.
    record: Mutex<Record>,
    is_sick: watch::Sender<bool>,
}

/// Another member that says that it leads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OtherLeader {
    pub id: MemberId,
    pub term: Term,
    pub applied: LogIndex,
}

#[derive(Debug, Default)]
pub(in crate::pipeline::consensus) struct Record {
    pub facts: Facts,
    verdict: Verdict,
    updated: Option<Instant>,
    /// What leaders had applied and this member has not, with the time at which it heard that. The oldest is first.
    lacked: VecDeque<(Duration, LogIndex)>,
    /// What a leader has said counts until these times.
    heard_until: Duration,
    others_suffice_until: Duration,
}

impl Health {
    /// Called once, at the start.
    pub fn set_timeouts(&self, election_timeout: Duration, request_timeout: Duration) {
        self.record.lock().facts = Facts { election_timeout, request_timeout, ..Facts::default() };
    }

    pub fn is_sick(&self) -> bool {
        *self.is_sick.borrow()
    }

    /// Its value is `is_sick`.
    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_sick.subscribe()
    }

    pub fn fault(&self) -> Option<DiskFault> {
        self.record.lock().verdict.fault
    }

    /// Why this member is sick, for people.
    pub fn cause_of_sickness(&self) -> String {
        self.fault().map_or_else(|| "this member is behind the leader".to_owned(), |fault| fault.to_string())
    }

    /// Lets `observe` change the record, and judges it. This member has applied the entries through `applied`.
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
        let (before, verdict) = (record.verdict, judge(&record.facts, &record.verdict));
        record.verdict = verdict;
        if verdict.is_sick != before.is_sick {
            self.is_sick.send_replace(verdict.is_sick);
        }
        drop(record);
        match verdict.fault {
            _ if verdict.fault == before.fault => {}
            Some(cause) => tracing::warn!(%cause, "this member is degraded and avoids leadership"),
            None => tracing::info!("this member is no longer degraded"),
        }
        if verdict.is_sick && !before.is_sick {
            let cause = self.cause_of_sickness();
            tracing::warn!(
                cause,
                "this member is unhealthy: it cannot keep up, and rejects clients so that they fail over"
            );
        } else if before.is_sick && !verdict.is_sick {
            tracing::info!("this member accepts clients again");
        }
        verdict
    }
}

impl Record {
    /// Another member leads and goes on, and has applied this index. That counts for half the request timeout, which
    /// outlasts an election. If all disks begin to hang, it has ended before any member's lag makes it sick.
    pub fn hear_leader(&mut self, applied: LogIndex, others_suffice: bool) {
        let Facts { now, request_timeout, .. } = self.facts;
        self.heard_until = now + request_timeout / 2;
        if others_suffice {
            self.others_suffice_until = self.heard_until;
        }
        if self.lacked.back().is_none_or(|(_, newest)| *newest < applied) {
            self.lacked.push_back((now, applied));
        }
    }

    /// This member leads, so what earlier leaders have said no longer counts.
    pub fn forget_leader(&mut self) {
        (self.heard_until, self.others_suffice_until) = (Duration::ZERO, Duration::ZERO);
    }

    /// The clock leaves out most of a long gap between updates, so that a paused process does not wake up sick.
    fn advance_clock(&mut self, now: Instant) {
        let before = self.updated.unwrap_or(now);
        self.updated = Some(before.max(now));
        self.facts.now += now.saturating_duration_since(before).min(self.facts.request_timeout / 4);
    }

    fn measure_lag(&mut self, applied: LogIndex) {
        let Facts { now, request_timeout, .. } = self.facts;
        let is_heard = now < self.heard_until;
        while self.lacked.front().is_some_and(|(_, index)| !is_heard || *index <= applied) {
            self.lacked.pop_front();
        }
        // One figure beyond the request timeout is enough, which bounds the list.
        while self.lacked.get(1).is_some_and(|(heard, _)| now - *heard >= request_timeout) {
            self.lacked.pop_front();
        }
        let lag = self.lacked.front().map_or(Duration::ZERO, |(heard, _)| now - *heard);
        self.facts.lag = is_heard.then_some(lag);
        self.facts.others_suffice = now < self.others_suffice_until;
    }
}
