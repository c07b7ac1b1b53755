//! Indexes a history for the replay, and checks the rules that need no replay.

use std::collections::HashMap;

use super::history::{Event, History, Operation, Outcome, Pair, Request, Response, WatchContent};
use super::report::{Rule, Source, Violation};

/// The first revision of a cluster.
pub const FIRST_REVISION: i64 = 1;

/// An index of a history. Numbers of type `usize` are indexes of operations.
pub struct Facts<'a> {
    pub history: &'a History,
    /// The highest revision that a client saw.
    pub last: i64,
    /// For each revision, the earliest time at which a client saw that revision or a later one, and the operation or
    /// watch response that showed it.
    first_seen: Vec<(u64, Source)>,
    /// Acknowledged writes by the revision that they made.
    pub writes: HashMap<i64, usize>,
    /// Acknowledged lease revocations, by the revision in their header. A revocation creates that revision only if it
    /// deletes keys.
    pub revokes: HashMap<i64, Vec<usize>>,
    /// Acknowledged operations without changes, by the revision that they read.
    pub reads: HashMap<i64, Vec<usize>>,
    /// Writes of unknown outcome, by start time.
    unknown_writes: Vec<usize>,
    /// Writes of unknown outcome, by the keys and values that they put.
    unknown_puts: HashMap<(&'a str, &'a str), Vec<usize>>,
    /// Writes of unknown outcome that delete keys.
    unknown_deletes: Vec<usize>,
    /// One observed change of each revision: the key, and the value unless it was deleted.
    observed_changes: HashMap<i64, (&'a str, Option<&'a str>)>,
    /// The revision of a write, by operation index, if a client observed a key and value that no other write put.
    known_revisions: HashMap<usize, i64>,
    pub leases: HashMap<i64, Lease>,
    /// The highest revision of a compaction that may have happened.
    pub compacted: i64,
}

/// The history of a lease.
#[derive(Default)]
pub struct Lease {
    /// The number of grants that may have succeeded.
    pub grants: usize,
    pub promised_until_ns: u64,
    /// The grant or renewal whose TTL ends last.
    pub promised_by: usize,
    /// The highest observed revision of an attached key.
    pub attached_at: i64,
    /// An acknowledged revocation.
    pub revoked_by: Option<usize>,
}

impl<'a> Facts<'a> {
    /// # Errors
    /// The history breaks a rule that needs no replay.
    pub fn new(history: &'a History) -> Result<Self, Violation> {
        let mut facts = Self {
            history,
            last: FIRST_REVISION,
            first_seen: Vec::new(),
            writes: HashMap::new(),
            revokes: HashMap::new(),
            reads: HashMap::new(),
            unknown_writes: Vec::new(),
            unknown_puts: HashMap::new(),
            unknown_deletes: Vec::new(),
            observed_changes: HashMap::new(),
            known_revisions: HashMap::new(),
            leases: HashMap::new(),
            compacted: 0,
        };
        facts.collect_first_seen()?;
        for (index, operation) in history.operations.iter().enumerate() {
            facts.add(index, operation)?;
        }
        facts.unknown_writes.sort_by_key(|index| history.operations[*index].start_ns);
        facts.collect_observed_changes();
        facts.check_real_time()?;
        facts.check_compactions()?;
        Ok(facts)
    }

    /// The first time that a client saw this revision or a later one. `None` after the last revision.
    pub fn first_seen(&self, revision: i64) -> Option<(u64, Source)> {
        self.first_seen.get(usize::try_from(revision).expect("not negative")).copied()
    }

    /// Returns the writes of unknown outcome that may have created a revision, given their start times and the observed
    /// changes.
    pub fn unknown_candidates(&self, revision: i64) -> Vec<usize> {
        let (seen_ns, _) = self.first_seen(revision).expect("every revision up to the last was seen");
        let is_possible = |index: &usize| {
            self.history.operations[*index].start_ns <= seen_ns
                && self.known_revisions.get(index).is_none_or(|known| *known == revision)
        };
        let found: &[usize] = match self.observed_changes.get(&revision) {
            Some((key, Some(value))) => self.unknown_puts.get(&(*key, *value)).map_or(&[], Vec::as_slice),
            Some((_, None)) => &self.unknown_deletes,
            None => &self.unknown_writes,
        };
        found.iter().copied().filter(is_possible).collect()
    }

    /// Checks whether a client observed a put at a revision, which rules out a lease's revocation or expiry as its
    /// cause.
    pub fn has_put(&self, revision: i64) -> bool {
        self.observed_changes.get(&revision).is_some_and(|(_, value)| value.is_some())
    }

    /// Fills `last` and `first_seen`.
    fn collect_first_seen(&mut self) -> Result<(), Violation> {
        let mut all: Vec<(i64, u64, Source)> = Vec::new();
        for (index, operation) in self.history.operations.iter().enumerate() {
            if let Outcome::Ok { revision, .. } = operation.outcome {
                all.push((revision, operation.end_ns, Source::Operation(index)));
            }
        }
        for (watcher, log) in self.history.watchers.iter().enumerate() {
            for (number, session) in log.sessions.iter().enumerate() {
                let responses = session.responses.iter().enumerate();
                all.extend(responses.map(|(index, response)| {
                    (response.revision, response.at_ns, Source::Watch(watcher, number, index))
                }));
            }
        }
        let writes = self.history.operations.iter().filter(|operation| {
            may_write(&operation.request) || matches!(operation.request, Request::LeaseGrant { .. })
        });
        let highest = FIRST_REVISION + i64::try_from(writes.count()).expect("there are few writes");
        for (revision, _, source) in &all {
            if *revision < FIRST_REVISION || *revision > highest {
                let reason = format!("the writes explain only revisions from {FIRST_REVISION} to {highest}");
                return Err(Violation::new(Rule::RevisionCount, [source.line(self.history), reason]));
            }
            self.last = self.last.max(*revision);
        }
        let mut first: Vec<Option<(u64, Source)>> =
            vec![None; usize::try_from(self.last).expect("positive") + 1];
        for (revision, at_ns, source) in all {
            let slot = &mut first[usize::try_from(revision).expect("not negative")];
            if slot.is_none_or(|(earliest, _)| at_ns < earliest) {
                *slot = Some((at_ns, source));
            }
        }
        let mut earliest: Option<(u64, Source)> = None;
        for slot in first.iter_mut().rev() {
            earliest = [*slot, earliest].into_iter().flatten().min_by_key(|(at_ns, _)| *at_ns);
            *slot = earliest;
        }
        self.first_seen = first.into_iter().flatten().collect();
        Ok(())
    }

    /// Adds an operation to the index.
    fn add(&mut self, index: usize, operation: &'a Operation) -> Result<(), Violation> {
        if let Request::LeaseGrant { id, .. } = operation.request
            && operation.outcome == Outcome::Unknown
        {
            self.leases.entry(id).or_default().grants += 1;
        }
        if let (Request::Compact { revision }, Outcome::Ok { .. } | Outcome::Unknown) =
            (&operation.request, &operation.outcome)
        {
            self.compacted = self.compacted.max(*revision);
        }
        let (revision, response) = match &operation.outcome {
            Outcome::Failed => return Ok(()),
            Outcome::Unknown => {
                self.add_unknown(index, &operation.request);
                return Ok(());
            }
            Outcome::Ok { revision, response } => (*revision, response),
        };
        match (&operation.request, response) {
            (Request::LeaseRevoke { id }, _) => {
                self.revokes.entry(revision).or_default().push(index);
                self.leases.entry(*id).or_default().revoked_by = Some(index);
            }
            (Request::LeaseGrant { .. }, Response::LeaseGrant { id, ttl_seconds }) => {
                self.leases.entry(*id).or_default().grants += 1;
                self.add_promise(*id, *ttl_seconds, index);
            }
            (Request::LeaseKeepAlive { id }, Response::LeaseKeepAlive { ttl_seconds }) => {
                self.add_promise(*id, *ttl_seconds, index);
            }
            (Request::Range(range), _) if range.revision > revision => {
                return Err(Violation::new(
                    Rule::RevisionCount,
                    [operation.to_string(), "the answer is older than the revision that it reads".to_owned()],
                ));
            }
            (Request::Range(range), _) if range.revision > 0 => {
                self.reads.entry(range.revision).or_default().push(index);
            }
            (_, response) if has_changes(response) => {
                if revision == FIRST_REVISION {
                    let reason = "no write can make the first revision".to_owned();
                    return Err(Violation::new(Rule::RevisionCount, [operation.to_string(), reason]));
                }
                if let Some(other) = self.writes.insert(revision, index) {
                    let lines = [other, index].map(|index| self.history.operations[index].to_string());
                    return Err(Violation::new(Rule::OneWritePerRevision, lines));
                }
            }
            _ => self.reads.entry(revision).or_default().push(index),
        }
        Ok(())
    }

    fn add_unknown(&mut self, index: usize, request: &'a Request) {
        if !may_write(request) {
            return;
        }
        self.unknown_writes.push(index);
        let (mut puts, mut deletes) = (Vec::new(), false);
        visit_requests(request, &mut |part| match part {
            Request::Put { key, value, .. } => puts.push((key.as_str(), value.as_str())),
            Request::Delete { .. } | Request::LeaseRevoke { .. } => deletes = true,
            _ => {}
        });
        puts.sort_unstable();
        puts.dedup();
        for put in puts {
            self.unknown_puts.entry(put).or_default().push(index);
        }
        if deletes {
            self.unknown_deletes.push(index);
        }
    }

    fn add_promise(&mut self, lease: i64, ttl_seconds: i64, index: usize) {
        let Ok(seconds @ 1..) = u64::try_from(ttl_seconds) else { return };
        let until =
            self.history.operations[index].start_ns.saturating_add(seconds.saturating_mul(1_000_000_000));
        let facts = self.leases.entry(lease).or_default();
        if until > facts.promised_until_ns {
            (facts.promised_until_ns, facts.promised_by) = (until, index);
        }
    }

    /// Fills `observed_changes` and `known_revisions`.
    fn collect_observed_changes(&mut self) {
        let mut puts_by_pair: HashMap<(&str, &str), Vec<usize>> = HashMap::new();
        for (index, operation) in self.history.operations.iter().enumerate() {
            if operation.outcome != Outcome::Failed {
                visit_requests(&operation.request, &mut |part| {
                    if let Request::Put { key, value, .. } = part {
                        puts_by_pair.entry((key, value)).or_default().push(index);
                    }
                });
            }
        }
        let mut pairs: Vec<&Pair> = Vec::new();
        let mut deleted: Vec<&Pair> = Vec::new();
        for operation in &self.history.operations {
            if let Outcome::Ok { response, .. } = &operation.outcome {
                collect_pairs(response, &mut pairs);
            }
        }
        for event in events(self.history) {
            if event.is_delete {
                deleted.push(&event.pair)
            } else {
                pairs.push(&event.pair)
            }
            pairs.extend(&event.prev);
        }
        for pair in pairs {
            self.observed_changes.insert(pair.modified, (&pair.key, Some(&pair.value)));
            if pair.lease != 0 {
                let lease = self.leases.entry(pair.lease).or_default();
                lease.attached_at = lease.attached_at.max(pair.modified);
            }
            if let Some([only]) =
                puts_by_pair.get(&(pair.key.as_str(), pair.value.as_str())).map(Vec::as_slice)
            {
                self.known_revisions.insert(*only, pair.modified);
            }
        }
        for pair in deleted {
            self.observed_changes.entry(pair.modified).or_insert((&pair.key, None));
        }
    }

    /// Checks that no client saw the revision of an operation before the operation began.
    fn check_real_time(&self) -> Result<(), Violation> {
        for (index, operation) in self.history.operations.iter().enumerate() {
            let Outcome::Ok { revision, .. } = operation.outcome else { continue };
            if is_local(&operation.request) {
                continue;
            }
            // A write precedes all that see its revision. A read precedes all that see a later revision.
            let is_write = self.writes.get(&revision) == Some(&index);
            let bound = if is_write { revision } else { revision + 1 };
            if let Some((seen_ns, source)) = self.first_seen(bound)
                && seen_ns < operation.start_ns
            {
                let lines = [source.line(self.history), operation.to_string()];
                return Err(Violation::new(Rule::RealTime, lines));
            }
        }
        Ok(())
    }

    fn check_compactions(&self) -> Result<(), Violation> {
        let mut compactions: Vec<(&Operation, i64)> = Vec::new();
        for operation in &self.history.operations {
            if let (Request::Compact { revision }, Outcome::Ok { revision: header, .. }) =
                (&operation.request, &operation.outcome)
            {
                if revision > header {
                    return Err(Violation::new(Rule::Compacted, [operation.to_string()]));
                }
                compactions.push((operation, *revision));
            }
        }
        for operation in &self.history.operations {
            let (Request::Range(range), Outcome::Ok { .. }) = (&operation.request, &operation.outcome) else {
                continue;
            };
            if range.revision == 0 || range.serializable {
                continue;
            }
            let is_earlier = |(other, compacted): &&(&Operation, i64)| {
                other.end_ns < operation.start_ns && *compacted > range.revision
            };
            if let Some((other, _)) = compactions.iter().find(is_earlier) {
                return Err(Violation::new(Rule::Compacted, [other.to_string(), operation.to_string()]));
            }
        }
        Ok(())
    }
}

/// Calls `visitor` for a request and for all requests inside a transaction.
fn visit_requests<'a>(request: &'a Request, visitor: &mut impl FnMut(&'a Request)) {
    visitor(request);
    if let Request::Txn { success, failure, .. } = request {
        success.iter().chain(failure).for_each(|request| visit_requests(request, visitor));
    }
}

fn may_write(request: &Request) -> bool {
    let mut found = false;
    visit_requests(request, &mut |part| {
        found |= matches!(part, Request::Put { .. } | Request::Delete { .. } | Request::LeaseRevoke { .. });
    });
    found
}

/// Checks whether a member may serve the request from its local state, which can be stale.
fn is_local(request: &Request) -> bool {
    match request {
        Request::LeaseKeepAlive { .. } => true,
        Request::Range(range) => range.serializable,
        Request::Txn { .. } => {
            let mut local = true;
            visit_requests(request, &mut |part| {
                local &= match part {
                    Request::Range(range) => range.serializable,
                    other => matches!(other, Request::Txn { .. }),
                };
            });
            local
        }
        _ => false,
    }
}

/// Whether the response reports a change.
fn has_changes(response: &Response) -> bool {
    match response {
        Response::Put { .. } => true,
        Response::Delete { deleted, .. } => *deleted > 0,
        Response::Txn { responses, .. } => responses.iter().any(has_changes),
        _ => false,
    }
}

fn collect_pairs<'a>(response: &'a Response, found: &mut Vec<&'a Pair>) {
    match response {
        Response::Put { prev } => found.extend(prev),
        Response::Delete { prev, .. } => found.extend(prev),
        Response::Range { pairs, .. } => found.extend(pairs),
        Response::Txn { responses, .. } => {
            responses.iter().for_each(|response| collect_pairs(response, found))
        }
        _ => {}
    }
}

fn events(history: &History) -> impl Iterator<Item = &Event> {
    let sessions = history.watchers.iter().flat_map(|watcher| &watcher.sessions);
    let responses = sessions.flat_map(|session| &session.responses);
    responses.flat_map(|response| match &response.content {
        WatchContent::Events { events, .. } => events.as_slice(),
        _ => &[],
    })
}
