//! Replays a history revision by revision, and finds the cause of each revision. The cause is the acknowledged write
//! with that revision or, failing that, a write of unknown outcome or a lease's revocation or expiry. The cause must
//! match all observations of the revision. The search tries the candidates in order, and backtracks when a later
//! revision contradicts its choice.

use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::facts::{FIRST_REVISION, Facts};
use super::history::{Event, Outcome, Request};
use super::report::{Rule, Violation};
use super::state::State;
use super::watches::SessionEvents;

/// The search gives up after this number of steps per revision.
const STEPS_PER_REVISION: usize = 200;
/// The maximum number of rejected candidates that a report lists.
const MAX_REASONS: usize = 6;

/// The cause of a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    Operation(usize),
    /// The expiry of a lease.
    Expiry(i64),
}

/// One revision with its remaining candidates.
struct Level {
    /// The untried causes of the revision, as a stack.
    candidates: Vec<Cause>,
    applied: Option<Applied>,
    reasons: Vec<Violation>,
}

/// A candidate cause that matches the observations of its revision, and its effects.
struct Applied {
    cause: Cause,
    events: Vec<Event>,
    /// Leases that ended with this revision.
    ended: Vec<i64>,
}

pub struct Replay<'a> {
    facts: &'a Facts<'a>,
    sessions: &'a [SessionEvents<'a>],
    state: State,
    /// Leases that have ended.
    ended: HashSet<i64>,
    /// Operations that have made a revision.
    applied: HashSet<usize>,
    /// The combined hash of `applied` and `ended`.
    causes_hash: u64,
    levels: Vec<Level>,
    /// Search states without a solution.
    dead_ends: HashSet<(usize, u64, u64)>,
    steps: usize,
    /// The violation at the highest revision that was reached.
    deepest: Option<(usize, Violation)>,
}

impl<'a> Replay<'a> {
    pub fn new(facts: &'a Facts<'a>, sessions: &'a [SessionEvents<'a>]) -> Self {
        Self {
            facts,
            sessions,
            state: State::default(),
            ended: HashSet::new(),
            applied: HashSet::new(),
            causes_hash: 0,
            levels: Vec::new(),
            dead_ends: HashSet::new(),
            steps: 0,
            deepest: None,
        }
    }

    /// The causes of all revisions above the first.
    ///
    /// # Errors
    /// No causes fit. The violation is that of the highest revision that was reached.
    pub fn run(mut self) -> Result<Vec<Cause>, Violation> {
        self.check_reads(FIRST_REVISION)?;
        let mut ended = Vec::new();
        self.end_revoked(FIRST_REVISION, None, &mut ended)?;
        let count = usize::try_from(self.facts.last - FIRST_REVISION).expect("not negative");
        let limit = STEPS_PER_REVISION * (count + 1000);
        while self.levels.len() < count {
            self.enter_next();
            while !self.apply_next_candidate() {
                self.backtrack()?;
            }
            if self.steps > limit {
                let deepest = self.deepest.map(|(_, violation)| violation.to_string());
                let reached = format!("the search reached {} of {count} revisions", self.levels.len());
                return Err(Violation::new(Rule::Undecided, [reached].into_iter().chain(deepest)));
            }
        }
        Ok(self
            .levels
            .iter()
            .filter_map(|level| level.applied.as_ref())
            .map(|applied| applied.cause)
            .collect())
    }

    fn revision(&self) -> i64 {
        FIRST_REVISION + i64::try_from(self.levels.len()).expect("there are few revisions")
    }

    /// Adds the next revision with all its candidates.
    fn enter_next(&mut self) {
        let revision = self.revision() + 1;
        let mut candidates = Vec::new();
        if let Some(index) = self.facts.writes.get(&revision) {
            candidates.push(Cause::Operation(*index));
        } else {
            let revokes = self.facts.revokes.get(&revision).into_iter().flatten().copied();
            let unknown = self.facts.unknown_candidates(revision).into_iter();
            let indexes = revokes.chain(unknown).filter(|index| !self.applied.contains(index));
            candidates.extend(indexes.map(Cause::Operation));
            if !self.facts.has_put(revision) {
                candidates.extend(self.state.leases().into_iter().map(Cause::Expiry));
            }
        }
        candidates.reverse();
        if candidates.len() != 1 && self.dead_ends.contains(&self.search_state(self.levels.len())) {
            candidates.clear();
        }
        self.levels.push(Level { candidates, applied: None, reasons: Vec::new() });
    }

    /// Applies the next candidate that fits the newest revision.
    fn apply_next_candidate(&mut self) -> bool {
        let revision = self.revision();
        while let Some(cause) = self.levels.last_mut().and_then(|level| level.candidates.pop()) {
            self.steps += 1;
            let result = self.apply(revision, cause);
            let level = self.levels.last_mut().expect("the revision was entered");
            match result {
                Ok(applied) => {
                    level.applied = Some(applied);
                    return true;
                }
                Err(reason) if level.reasons.len() < MAX_REASONS => level.reasons.push(reason),
                Err(_) => {}
            }
        }
        false
    }

    /// Leaves the newest revision, which no candidate fits, and reverts the one before.
    fn backtrack(&mut self) -> Result<(), Violation> {
        let revision = self.revision();
        let level = self.levels.pop().expect("the revision was entered");
        let depth = self.levels.len();
        if self.deepest.as_ref().is_none_or(|(deepest, _)| depth > *deepest) {
            self.deepest = Some((depth, self.explain(revision, level.reasons)));
        }
        self.dead_ends.insert(self.search_state(depth));
        let Some(previous) = self.levels.last_mut().and_then(|level| level.applied.take()) else {
            return Err(self.deepest.take().expect("the first dead end is explained").1);
        };
        self.revert(previous);
        Ok(())
    }

    fn explain(&self, revision: i64, mut reasons: Vec<Violation>) -> Violation {
        if self.facts.writes.contains_key(&revision) && !reasons.is_empty() {
            return reasons.swap_remove(0);
        }
        let (_, source) = self.facts.first_seen(revision).expect("every revision up to the last was seen");
        let seen =
            format!("revision {revision} or a later one was seen by {}", source.line(self.facts.history));
        let nothing = format!("no cause fits the observations of revision {revision}");
        let lines =
            reasons.into_iter().map(|reason| format!("{:?}: {}", reason.rule, reason.lines.join("; ")));
        Violation::new(Rule::Cause, [seen, nothing].into_iter().chain(lines))
    }

    /// Returns the key for `dead_ends`, which covers everything that the remaining search depends on.
    fn search_state(&self, depth: usize) -> (usize, u64, u64) {
        (depth, self.causes_hash, self.state.hash())
    }

    fn apply(&mut self, revision: i64, cause: Cause) -> Result<Applied, Violation> {
        let mut applied = Applied { cause, events: Vec::new(), ended: Vec::new() };
        let result = match cause {
            Cause::Operation(index) => self.apply_operation(revision, index, &mut applied),
            Cause::Expiry(lease) => self.apply_expiry(revision, lease, &mut applied),
        };
        if let Cause::Operation(index) = cause {
            self.applied.insert(index);
            self.causes_hash = self.causes_hash.wrapping_add(hash(cause));
        }
        let result = result.and_then(|()| self.check_observations(revision, &mut applied));
        match result {
            Ok(()) => Ok(applied),
            Err(violation) => {
                self.revert(applied);
                Err(violation)
            }
        }
    }

    fn apply_operation(
        &mut self,
        revision: i64,
        index: usize,
        applied: &mut Applied,
    ) -> Result<(), Violation> {
        let operation = &self.facts.history.operations[index];
        let line = || operation.to_string();
        if let Request::LeaseRevoke { id } = operation.request {
            applied.events = self.state.end_lease(revision, id);
            self.end_lease(id, &mut applied.ended);
            self.check_lease_end(revision, id, Some(index))?;
            let earlier =
                self.facts.first_seen(revision).filter(|(seen_ns, _)| *seen_ns < operation.start_ns);
            if let Some((_, source)) = earlier {
                return Err(Violation::new(Rule::RealTime, [source.line(self.facts.history), line()]));
            }
        } else {
            let (response, events) = self.state.apply(revision, &operation.request);
            applied.events = events;
            if let Outcome::Ok { response: recorded, .. } = &operation.outcome
                && *recorded != response
            {
                return Err(Violation::new(Rule::Response, [line(), format!("expected {response}")]));
            }
        }
        if applied.events.is_empty() {
            return Err(Violation::new(
                Rule::Response,
                [line(), "it changes nothing at this revision".to_owned()],
            ));
        }
        let mut leases = applied.events.iter().map(|event| event.pair.lease);
        match leases.find(|id| *id != 0 && !self.may_exist(*id)) {
            Some(id) => Err(Violation::new(Rule::Lease, [line(), format!("lease {id} does not exist")])),
            None => Ok(()),
        }
    }

    fn apply_expiry(&mut self, revision: i64, lease: i64, applied: &mut Applied) -> Result<(), Violation> {
        applied.events = self.state.end_lease(revision, lease);
        self.end_lease(lease, &mut applied.ended);
        self.check_lease_end(revision, lease, None)?;
        let (seen_ns, source) =
            self.facts.first_seen(revision).expect("every revision up to the last was seen");
        match self.facts.leases.get(&lease) {
            Some(promise) if promise.grants == 1 && seen_ns < promise.promised_until_ns => {
                let promised = self.facts.history.operations[promise.promised_by].to_string();
                let ended = format!("lease {lease} had ended before {}", source.line(self.facts.history));
                Err(Violation::new(Rule::Lease, [promised, ended]))
            }
            _ => Ok(()),
        }
    }

    /// Checks that no observation shows the lease alive after it supposedly ended at `revision`. A lease with several
    /// grants is exempt, because it may end several times.
    fn check_lease_end(&self, revision: i64, lease: i64, by: Option<usize>) -> Result<(), Violation> {
        let Some(known) = self.facts.leases.get(&lease).filter(|known| known.grants == 1) else {
            return Ok(());
        };
        let reason = if known.attached_at >= revision {
            format!("a key is attached to lease {lease} at revision {}", known.attached_at)
        } else if let Some(index) = known.revoked_by.filter(|index| Some(*index) != by) {
            self.facts.history.operations[index].to_string()
        } else {
            return Ok(());
        };
        let ended = format!("lease {lease} cannot have ended at revision {revision}");
        Err(Violation::new(Rule::Lease, [ended, reason]))
    }

    /// Whether a lease may exist. After several grants, it may exist again after its end.
    fn may_exist(&self, lease: i64) -> bool {
        match self.facts.leases.get(&lease) {
            Some(granted) => granted.grants > 1 || granted.grants == 1 && !self.ended.contains(&lease),
            None => false,
        }
    }

    fn end_lease(&mut self, lease: i64, ended: &mut Vec<i64>) {
        if self.ended.insert(lease) {
            self.causes_hash = self.causes_hash.wrapping_add(hash(Cause::Expiry(lease)));
            ended.push(lease);
        }
    }

    /// Checks all observations of the newest revision.
    fn check_observations(&mut self, revision: i64, applied: &mut Applied) -> Result<(), Violation> {
        for session in self.sessions {
            session.check(revision, &applied.events, self.facts.compacted)?;
        }
        self.check_reads(revision)?;
        self.end_revoked(revision, Some(applied.cause), &mut applied.ended)
    }

    fn check_reads(&mut self, revision: i64) -> Result<(), Violation> {
        for index in self.facts.reads.get(&revision).into_iter().flatten() {
            let operation = &self.facts.history.operations[*index];
            let Outcome::Ok { response: recorded, .. } = &operation.outcome else { continue };
            if matches!(operation.request, Request::Compact { .. }) {
                continue;
            }
            let (response, events) = self.state.apply(revision + 1, &operation.request);
            self.state.undo(&events);
            if response != *recorded {
                let expected = format!("expected at revision {revision}: {response}");
                return Err(Violation::new(Rule::Response, [operation.to_string(), expected]));
            }
        }
        Ok(())
    }

    /// Ends the leases without keys whose revocation was acknowledged at this revision.
    fn end_revoked(
        &mut self,
        revision: i64,
        cause: Option<Cause>,
        ended: &mut Vec<i64>,
    ) -> Result<(), Violation> {
        for index in self.facts.revokes.get(&revision).into_iter().flatten() {
            let operation = &self.facts.history.operations[*index];
            let Request::LeaseRevoke { id } = operation.request else { continue };
            if cause == Some(Cause::Operation(*index)) {
                continue;
            }
            if self.state.leases().contains(&id) {
                let reason = format!("at revision {revision} keys are attached to it");
                return Err(Violation::new(Rule::Lease, [operation.to_string(), reason]));
            }
            self.end_lease(id, ended);
        }
        Ok(())
    }

    fn revert(&mut self, applied: Applied) {
        self.state.undo(&applied.events);
        if let Cause::Operation(index) = applied.cause {
            self.applied.remove(&index);
            self.causes_hash = self.causes_hash.wrapping_sub(hash(applied.cause));
        }
        for lease in applied.ended {
            self.ended.remove(&lease);
            self.causes_hash = self.causes_hash.wrapping_sub(hash(Cause::Expiry(lease)));
        }
    }
}

fn hash(cause: Cause) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(cause)
}
