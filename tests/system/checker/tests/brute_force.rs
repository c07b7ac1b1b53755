//! A brute-force search for a linearization. The checker must agree with it on small histories, correct or corrupted.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::checker::check;
use crate::checker::history::{
    Compare, History, Keys, Operation, Outcome, Pair, RangeRequest, Relation, Request, Response, Target,
};
use crate::checker::state::State;
use crate::checker::tests::RUNS;
use crate::support::seeds::{scale, seeds};

/// The number of histories for each seed.
const HISTORIES: usize = 40;

/// Whether the operations can have taken effect one after another, each between its start and its end. `states` holds
/// the states of all revisions so far.
fn is_linearizable(remaining: &mut Vec<&Operation>, states: &mut Vec<State>) -> bool {
    if remaining.iter().all(|operation| !matches!(operation.outcome, Outcome::Ok { .. })) {
        return true;
    }
    for index in 0..remaining.len() {
        let operation = remaining[index];
        // A serializable read may miss operations that ended before it.
        let is_local = matches!(&operation.request, Request::Range(range) if range.serializable);
        let ended = |other: &&Operation| {
            matches!(other.outcome, Outcome::Ok { .. }) && other.end_ns < operation.start_ns
        };
        if operation.outcome == Outcome::Failed || !is_local && remaining.iter().any(ended) {
            continue;
        }
        let (response, revision, state) = apply(operation, states);
        let fits = match &operation.outcome {
            Outcome::Ok { revision: header, response: recorded } => {
                *header == revision && response.as_ref() == Some(recorded)
            }
            _ => true,
        };
        if !fits {
            continue;
        }
        let count = states.len();
        states.extend(state);
        remaining.remove(index);
        let found = is_linearizable(remaining, states);
        remaining.insert(index, operation);
        states.truncate(count);
        if found {
            return true;
        }
    }
    false
}

/// Applies an operation. Returns its response, the header's revision, and the new state if it changed. A read of a
/// future revision has no response.
fn apply(operation: &Operation, states: &[State]) -> (Option<Response>, i64, Option<State>) {
    let revision = i64::try_from(states.len()).expect("there are few states");
    let read_revision = match &operation.request {
        Request::Range(range) if range.revision > 0 => range.revision,
        _ => revision,
    };
    let Some(state) = states.get(usize::try_from(read_revision).expect("the revision is positive") - 1)
    else {
        return (None, revision, None);
    };
    let mut state = state.clone();
    let (response, events) = state.apply(revision + 1, &operation.request);
    match events.is_empty() {
        true => (Some(response), revision, None),
        false => (Some(response), revision + 1, Some(state)),
    }
}

/// Generates a few requests from three clients on two keys, with the responses of a correct cluster.
fn small_history(random: &mut SmallRng) -> History {
    let mut schedule: Vec<(u64, u64, u64, u64)> = Vec::new();
    for client in 0..3 {
        let mut now = 0;
        for _ in 0..random.random_range(1..4) {
            let start = now + random.random_range(0..6);
            let effect = start + random.random_range(0..6);
            now = effect + random.random_range(0..6);
            schedule.push((effect, client, start, now));
        }
    }
    schedule.sort_unstable();
    schedule.truncate(7);
    let mut states = vec![State::default()];
    let mut history = History::default();
    for (_, client, start_ns, end_ns) in schedule {
        let request = random_request(random, i64::try_from(states.len()).expect("there are few states"));
        let mut operation =
            Operation { client, member: client, start_ns, end_ns, request, outcome: Outcome::Unknown };
        let choice = random.random_range(0..8);
        if choice > 0 {
            let (response, revision, state) = apply(&operation, &states);
            states.extend(state);
            let response = response.expect("no request reads a future revision");
            if choice > 1 {
                operation.outcome = Outcome::Ok { revision, response };
            }
        }
        history.operations.push(operation);
    }
    history
}

fn random_request(random: &mut SmallRng, newest: i64) -> Request {
    let key = ["a", "b"][random.random_range(0..2)].to_owned();
    let keys = if random.random() { Keys::one(&key) } else { Keys::all() };
    let value = ["x", "y"][random.random_range(0..2)].to_owned();
    let put = Request::Put { key: key.clone(), value, lease: 0, prev_kv: random.random() };
    match random.random_range(0..10) {
        0..4 => put,
        4 => Request::Delete { keys, prev_kv: random.random() },
        5 => {
            let target = Target::Version(random.random_range(0..3));
            let compares = vec![Compare { keys: Keys::one(&key), target, result: Relation::Equal }];
            let range = Request::Range(RangeRequest { keys, ..RangeRequest::default() });
            Request::Txn { compares, success: vec![put, range], failure: Vec::new() }
        }
        _ => {
            let revision = if random.random_ratio(1, 4) { random.random_range(1..=newest) } else { 0 };
            let serializable = random.random_ratio(1, 4);
            Request::Range(RangeRequest { keys, revision, serializable, ..RangeRequest::default() })
        }
    }
}

/// Changes an outcome or the times of an operation.
fn corrupt(history: &mut History, random: &mut SmallRng) {
    let count = history.operations.len();
    let (one, other) = (random.random_range(0..count), random.random_range(0..count));
    let by = random.random_range(1..8);
    let operation = &mut history.operations[one];
    match (random.random_range(0..8), &mut operation.outcome) {
        (0, Outcome::Ok { revision, .. }) => *revision += 1,
        (1, Outcome::Ok { revision, .. }) if *revision > 1 => *revision -= 1,
        (2, _) => (operation.start_ns, operation.end_ns) = (operation.start_ns + by, operation.end_ns + by),
        (3, _) => {
            let by = by.min(operation.start_ns);
            (operation.start_ns, operation.end_ns) = (operation.start_ns - by, operation.end_ns - by);
        }
        (4, Outcome::Ok { response: Response::Range { pairs, .. }, .. }) if !pairs.is_empty() => {
            let at = random.random_range(0..pairs.len());
            corrupt_pair(&mut pairs[at], random);
        }
        (5, Outcome::Ok { response: Response::Range { pairs, count, .. }, .. }) if !pairs.is_empty() => {
            pairs.pop();
            *count -= 1;
        }
        (6, Outcome::Ok { response: Response::Put { prev: prev @ Some(_) }, .. }) => *prev = None,
        (7, _) => operation.outcome = [Outcome::Unknown, Outcome::Failed][random.random_range(0..2)].clone(),
        _ => {
            let outcome = history.operations[one].outcome.clone();
            history.operations[one].outcome =
                std::mem::replace(&mut history.operations[other].outcome, outcome);
        }
    }
}

fn corrupt_pair(pair: &mut Pair, random: &mut SmallRng) {
    match random.random_range(0..4) {
        0 => pair.version += 1,
        1 => pair.modified = (pair.modified - 1).max(1),
        2 => pair.value = if pair.value == "x" { "y".to_owned() } else { "x".to_owned() },
        _ => pair.created = (pair.created - 1).max(1),
    }
}

#[test]
fn checker_agrees_with_brute_force() {
    let (mut accepted, mut refused) = (0, 0);
    for seed in seeds(RUNS) {
        let mut random = SmallRng::seed_from_u64(seed);
        for _ in 0..HISTORIES {
            let mut history = small_history(&mut random);
            for _ in 0..random.random_range(0..3) {
                corrupt(&mut history, &mut random);
            }
            let mut remaining = history.operations.iter().collect();
            let found = is_linearizable(&mut remaining, &mut vec![State::default()]);
            let verdict = check(&history);
            assert_eq!(
                verdict.is_ok(),
                found,
                "seed {seed}: {verdict:?} for {}",
                history.operations.iter().map(|operation| format!("\n  {operation}")).collect::<String>()
            );
            if found { accepted += 1 } else { refused += 1 }
        }
    }
    println!("{accepted} accepted, {refused} refused");
    if scale() >= 1.0 {
        assert!(
            accepted > 500 && refused > 500,
            "{accepted} accepted and {refused} refused histories are not enough"
        );
    }
}
