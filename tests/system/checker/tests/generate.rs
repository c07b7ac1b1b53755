//! Generates random histories of a correct cluster. Concurrent clients send requests, and each takes effect at one
//! instant between its start and its end. Requests of unknown outcome take effect in time, late or never. Members lag,
//! leases expire, revisions are compacted, and watches are lost and resumed. Every value is put once.

use std::collections::{BTreeMap, VecDeque};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::checker::history::{
    Compare, Event, History, Keys, Operation, Outcome, Pair, RangeRequest, Relation, Request, Response,
    Target,
};
use crate::checker::state::State;
use crate::checker::tests::watching;

const MS: u64 = 1_000_000;
/// The number of recent states that a lagging member may serve reads from.
const RECENT_STATES: usize = 6;

/// The size of a history.
#[derive(Clone, Copy)]
pub struct Size {
    pub clients: u64,
    pub operations: usize,
    pub keys: usize,
}

pub const SMALL: Size = Size { clients: 5, operations: 120, keys: 5 };

/// A simulated run of a cluster.
pub struct Run {
    pub history: History,
    /// The time and the events of each revision from 2 on.
    pub changes: Vec<(u64, Vec<Event>)>,
    /// The times and revisions of compactions.
    pub compactions: Vec<(u64, i64)>,
}

/// The times and the outcome of a request whose content is not chosen yet.
struct Schedule {
    client: u64,
    start_ns: u64,
    /// The time at which the request takes effect, or `None` if it never does.
    effect_ns: Option<u64>,
    end_ns: u64,
    outcome: ScheduledOutcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScheduledOutcome {
    Ok,
    Failed,
    Unknown,
}

/// The state of the simulated cluster.
struct Cluster {
    random: SmallRng,
    size: Size,
    state: State,
    revision: i64,
    /// The newest states with their revisions.
    recent: VecDeque<(i64, State)>,
    values: u64,
    /// Existing leases with their earliest expiry.
    leases: BTreeMap<i64, u64>,
    next_lease: i64,
    run: Run,
}

/// A history with watches, from a seed.
pub fn generate(seed: u64, size: Size) -> Run {
    let mut random = SmallRng::seed_from_u64(seed);
    let schedules = schedules(&mut random, size);
    let run = Run { history: History::default(), changes: Vec::new(), compactions: Vec::new() };
    let mut cluster = Cluster {
        random,
        size,
        state: State::default(),
        revision: 1,
        recent: VecDeque::from([(1, State::default())]),
        values: 0,
        leases: BTreeMap::new(),
        next_lease: 1,
        run,
    };
    for schedule in schedules {
        cluster.expire_leases(schedule.effect_ns.unwrap_or(schedule.end_ns));
        let request = cluster.request();
        cluster.record(&schedule, request);
    }
    let Cluster { mut random, mut run, .. } = cluster;
    watching::add_watchers(&mut run, &mut random);
    run
}

/// Generates the timing and outcome of each request, sorted by the time at which it takes effect.
fn schedules(random: &mut SmallRng, size: Size) -> Vec<Schedule> {
    let mut schedules = Vec::new();
    let mut free_at_ns: Vec<u64> = (0..size.clients).map(|_| random.random_range(0..50 * MS)).collect();
    for number in 0..size.operations {
        let client = number % free_at_ns.len();
        let start_ns = free_at_ns[client] + random.random_range(0..100 * MS);
        let effect_ns = start_ns + random.random_range(0..30 * MS);
        let end_ns = effect_ns + random.random_range(0..30 * MS);
        let (outcome, effect_ns) = match random.random_range(0..20) {
            0 => (ScheduledOutcome::Failed, None),
            1 => (ScheduledOutcome::Unknown, None),
            2 => (ScheduledOutcome::Unknown, Some(effect_ns)),
            3 => (ScheduledOutcome::Unknown, Some(end_ns + random.random_range(0..500 * MS))),
            _ => (ScheduledOutcome::Ok, Some(effect_ns)),
        };
        free_at_ns[client] = end_ns;
        schedules.push(Schedule { client: client as u64, start_ns, effect_ns, end_ns, outcome });
    }
    schedules.sort_by_key(|schedule| schedule.effect_ns.unwrap_or(schedule.end_ns));
    schedules
}

impl Cluster {
    fn key(&mut self) -> String {
        format!("k{}", self.random.random_range(0..self.size.keys))
    }

    fn keys(&mut self) -> Keys {
        match self.random.random_range(0..4) {
            0 => Keys::all(),
            1 => Keys { key: self.key(), end: "k3".to_owned() },
            _ => Keys::one(&self.key()),
        }
    }

    fn put(&mut self) -> Request {
        self.values += 1;
        let leases: Vec<i64> = self.leases.keys().copied().collect();
        let lease = match self.random.random_range(0..2) {
            0 if !leases.is_empty() => leases[self.random.random_range(0..leases.len())],
            _ => 0,
        };
        let (key, value, prev_kv) = (self.key(), format!("v{}", self.values), self.random.random());
        Request::Put { key, value, lease, prev_kv }
    }

    fn delete(&mut self) -> Request {
        Request::Delete { keys: self.keys(), prev_kv: self.random.random() }
    }

    fn range(&mut self) -> RangeRequest {
        let oldest = self.recent[0].0.max(self.compacted());
        let revision = match self.random.random_range(0..4) {
            0 => self.random.random_range(oldest..=self.revision),
            _ => 0,
        };
        RangeRequest {
            keys: self.keys(),
            revision,
            serializable: self.random.random_ratio(1, 4),
            limit: self.random.random_range(0..3),
            count_only: self.random.random_ratio(1, 8),
        }
    }

    /// A compare-and-swap of one key, sometimes with a put of a second key.
    fn txn(&mut self) -> Request {
        let key = self.key();
        let modified = self.state.get(&key).map_or(0, |pair| pair.modified);
        let given = if self.random.random_ratio(1, 3) { modified + 1 } else { modified };
        let compares =
            vec![Compare { keys: Keys::one(&key), target: Target::Mod(given), result: Relation::Equal }];
        self.values += 1;
        let put = |key: String, value: String| Request::Put { key, value, lease: 0, prev_kv: false };
        let mut success = vec![put(key.clone(), format!("v{}", self.values))];
        if self.random.random() {
            success.push(put(format!("{key}-twin"), format!("v{}-twin", self.values)));
        }
        let keys = Keys::one(&key);
        let failure = vec![Request::Range(RangeRequest { keys, ..RangeRequest::default() })];
        Request::Txn { compares, success, failure }
    }

    fn lease(&mut self) -> Request {
        let known: Vec<i64> = self.leases.keys().copied().collect();
        match self.random.random_range(0..4) {
            0 if !known.is_empty() => {
                Request::LeaseRevoke { id: known[self.random.random_range(0..known.len())] }
            }
            1 if self.next_lease > 1 => {
                Request::LeaseKeepAlive { id: self.random.random_range(1..self.next_lease) }
            }
            _ => {
                self.next_lease += 1;
                Request::LeaseGrant { id: self.next_lease - 1, ttl_seconds: self.random.random_range(1..3) }
            }
        }
    }

    fn request(&mut self) -> Request {
        match self.random.random_range(0..100) {
            0..35 => self.put(),
            35..45 => self.delete(),
            45..60 => self.txn(),
            60..88 => Request::Range(self.range()),
            88..98 => self.lease(),
            _ => {
                let lowest = self.compacted() + 1;
                if lowest > self.revision {
                    return self.put();
                }
                Request::Compact { revision: self.random.random_range(lowest..=self.revision) }
            }
        }
    }

    fn compacted(&self) -> i64 {
        self.run.compactions.last().map_or(0, |(_, revision)| *revision)
    }

    fn record(&mut self, schedule: &Schedule, request: Request) {
        let applied = schedule.effect_ns.map(|at_ns| self.apply(at_ns, &request));
        let outcome = match (schedule.outcome, applied) {
            (ScheduledOutcome::Failed, _) => Outcome::Failed,
            (ScheduledOutcome::Ok, Some((revision, response))) => Outcome::Ok { revision, response },
            _ => Outcome::Unknown,
        };
        let (client, start_ns, end_ns) = (schedule.client, schedule.start_ns, schedule.end_ns);
        let operation = Operation { client, member: client % 3, start_ns, end_ns, request, outcome };
        self.run.history.operations.push(operation);
    }

    /// Applies a request. Returns the header's revision and the response.
    fn apply(&mut self, at_ns: u64, request: &Request) -> (i64, Response) {
        match request {
            Request::Range(range) => return self.read(range),
            Request::LeaseGrant { id, ttl_seconds } => {
                let seconds = u64::try_from(*ttl_seconds).expect("the TTL is positive");
                self.leases.insert(*id, at_ns + seconds * 1000 * MS);
                return (self.revision, Response::LeaseGrant { id: *id, ttl_seconds: *ttl_seconds });
            }
            Request::LeaseKeepAlive { id } => {
                let ttl_seconds = if self.leases.contains_key(id) { 2 } else { 0 };
                if let Some(until) = self.leases.get_mut(id) {
                    *until = (*until).max(at_ns + 2000 * MS);
                }
                return (self.revision, Response::LeaseKeepAlive { ttl_seconds });
            }
            Request::LeaseRevoke { id } => {
                self.leases.remove(id);
                let events = self.state.end_lease(self.revision + 1, *id);
                self.add_revision(at_ns, events);
                return (self.revision, Response::LeaseRevoke);
            }
            Request::Compact { revision } => self.run.compactions.push((at_ns, *revision)),
            _ => {}
        }
        let (response, events) = self.state.apply(self.revision + 1, request);
        self.add_revision(at_ns, events);
        (self.revision, response)
    }

    fn read(&mut self, range: &RangeRequest) -> (i64, Response) {
        let newest = self.recent.len() - 1;
        let lag = if range.serializable { self.random.random_range(0..=newest) } else { 0 };
        let header = self.recent[newest - lag].0.max(range.revision);
        let read_revision = if range.revision > 0 { range.revision } else { header };
        let state = self.recent.iter().find(|(revision, _)| *revision == read_revision);
        let mut state = state.expect("requests read recent revisions only").1.clone();
        (header, state.apply(header + 1, &Request::Range(range.clone())).0)
    }

    fn add_revision(&mut self, at_ns: u64, events: Vec<Event>) {
        if events.is_empty() {
            return;
        }
        self.revision += 1;
        self.run.changes.push((at_ns, events));
        self.recent.push_back((self.revision, self.state.clone()));
        if self.recent.len() > RECENT_STATES {
            self.recent.pop_front();
        }
    }

    /// Ends some of the leases whose time is over.
    fn expire_leases(&mut self, now_ns: u64) {
        let expired: Vec<i64> =
            self.leases.iter().filter(|(_, until)| **until < now_ns).map(|(id, _)| *id).collect();
        for id in expired {
            if self.random.random_ratio(1, 2) {
                self.leases.remove(&id);
                let events = self.state.end_lease(self.revision + 1, id);
                self.add_revision(now_ns, events);
            }
        }
    }
}

/// The pair of a key at a revision.
pub fn pair_at(changes: &[(u64, Vec<Event>)], key: &str, revision: i64) -> Option<Pair> {
    let count = usize::try_from(revision - 1).expect("the revision is positive");
    let mut events = changes[..count].iter().rev().flat_map(|(_, events)| events);
    let newest = events.find(|event| event.pair.key == key)?;
    (!newest.is_delete).then(|| newest.pair.clone())
}
