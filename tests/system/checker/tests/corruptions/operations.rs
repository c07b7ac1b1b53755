//! Corrupted outcomes and times of operations.

use rand::RngExt;
use rand::rngs::SmallRng;

use super::{Corruption, choose};
use crate::checker::history::{Keys, Operation, Outcome, Pair, RangeRequest, Request, Response};
use crate::checker::tests::generate::{Run, pair_at};

pub const ALL: &[(&str, Corruption)] = &[
    ("two swapped outcomes", swap_outcomes),
    ("a missing acknowledged write", remove_write),
    ("a successful write marked as failed", mark_write_as_failed),
    ("a stale read", make_read_stale),
    ("a read that ends before its write begins", read_before_write),
    ("a lost update", lose_update),
    ("a revision of two writes", reuse_revision),
    ("a skipped revision", skip_revision),
    ("a partly visible transaction", hide_half_of_txn),
    ("a transaction with the wrong branch", switch_branch),
    ("a wrong previous pair of a put", change_previous_pair),
    ("a wrong number of deletions", change_deletion_count),
    ("a missing key in a range", remove_key_from_range),
    ("a read of a compacted revision", read_compacted_revision),
    ("a lease that ends too early", end_lease_early),
    ("a key attached to a revoked lease", put_with_revoked_lease),
];

/// Returns the indexes of the acknowledged operations that satisfy `wanted`.
fn acknowledged(run: &Run, wanted: impl Fn(&Operation, i64, &Response) -> bool) -> Vec<usize> {
    let operations = run.history.operations.iter().enumerate();
    let candidates = operations.filter(|(_, operation)| match &operation.outcome {
        Outcome::Ok { revision, response } => wanted(operation, *revision, response),
        _ => false,
    });
    candidates.map(|(index, _)| index).collect()
}

fn outcome_mut(run: &mut Run, index: usize) -> (&mut i64, &mut Response) {
    match &mut run.history.operations[index].outcome {
        Outcome::Ok { revision, response } => (revision, response),
        _ => unreachable!("only acknowledged operations are chosen"),
    }
}

fn revision(run: &Run, index: usize) -> i64 {
    match &run.history.operations[index].outcome {
        Outcome::Ok { revision, .. } => *revision,
        _ => unreachable!("only acknowledged operations are chosen"),
    }
}

fn puts(run: &Run) -> Vec<usize> {
    acknowledged(run, |operation, _, _| matches!(operation.request, Request::Put { .. }))
}

/// Acknowledged linearizable reads of the newest pair of one key.
fn reads(run: &Run) -> Vec<(usize, String)> {
    let reads = acknowledged(run, |operation, _, _| match &operation.request {
        Request::Range(range) => {
            range.keys.end.is_empty() && range.revision == 0 && !range.serializable && !range.count_only
        }
        _ => false,
    });
    let key = |index: usize| match &run.history.operations[index].request {
        Request::Range(range) => range.keys.key.clone(),
        _ => unreachable!("all of them are ranges"),
    };
    reads.into_iter().map(|index| (index, key(index))).collect()
}

fn range(pair: Option<Pair>) -> Response {
    let pairs: Vec<Pair> = pair.into_iter().collect();
    let count = i64::try_from(pairs.len()).expect("there is one pair at most");
    Response::Range { pairs, more: false, count }
}

fn swap_outcomes(run: &mut Run, random: &mut SmallRng) -> bool {
    let puts = puts(run);
    let (Some(one), Some(other)) = (choose(&puts, random), choose(&puts, random)) else { return false };
    let outcome = run.history.operations[one].outcome.clone();
    let operations = &mut run.history.operations;
    operations[one].outcome = std::mem::replace(&mut operations[other].outcome, outcome);
    one != other
}

fn remove_write(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some(index) = choose(&puts(run), random) else { return false };
    run.history.operations.remove(index);
    true
}

fn mark_write_as_failed(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some(index) = choose(&puts(run), random) else { return false };
    run.history.operations[index].outcome = Outcome::Failed;
    true
}

/// Makes a linearizable read return a revision that was superseded before the read started.
fn make_read_stale(run: &mut Run, random: &mut SmallRng) -> bool {
    let mut candidates = Vec::new();
    for (index, key) in reads(run) {
        let start_ns = run.history.operations[index].start_ns;
        let before = acknowledged(run, |other, revision, _| {
            other.end_ns < start_ns && revision > 1 && matches!(other.request, Request::Put { .. })
        });
        if let Some(newest) = before.into_iter().map(|index| revision(run, index)).max() {
            candidates.push((index, newest - 1, key));
        }
    }
    if candidates.is_empty() {
        return false;
    }
    let (index, old, key) = candidates.swap_remove(random.random_range(0..candidates.len()));
    let pair = pair_at(&run.changes, &key, old);
    let (revision, response) = outcome_mut(run, index);
    (*revision, *response) = (old, range(pair));
    true
}

fn read_before_write(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some(index) = choose(&puts(run), random) else { return false };
    let made = revision(run, index);
    let start_ns = run.history.operations[index].start_ns;
    let seen = acknowledged(run, |_, revision, _| revision >= made);
    let Some(reader) = choose(&seen, random).filter(|reader| *reader != index && start_ns > 1) else {
        return false;
    };
    let reader = &mut run.history.operations[reader];
    (reader.start_ns, reader.end_ns) = (start_ns - 2, start_ns - 1);
    true
}

/// Makes a read return the previous version of its key, but keeps the revision in its header.
fn lose_update(run: &mut Run, random: &mut SmallRng) -> bool {
    let mut candidates = Vec::new();
    for (index, key) in reads(run) {
        let newest = pair_at(&run.changes, &key, revision(run, index));
        if let Some(newest) = newest {
            candidates.push((index, pair_at(&run.changes, &key, newest.modified - 1)));
        }
    }
    if candidates.is_empty() {
        return false;
    }
    let (index, old) = candidates.swap_remove(random.random_range(0..candidates.len()));
    *outcome_mut(run, index).1 = range(old);
    true
}

fn reuse_revision(run: &mut Run, random: &mut SmallRng) -> bool {
    let puts = puts(run);
    let (Some(one), Some(other)) = (choose(&puts, random), choose(&puts, random)) else { return false };
    let used = revision(run, one);
    *outcome_mut(run, other).0 = used;
    one != other
}

/// Adds 1 to the revision in all response headers from a random revision on.
fn skip_revision(run: &mut Run, random: &mut SmallRng) -> bool {
    let last = i64::try_from(run.changes.len()).expect("there are few revisions") + 1;
    let from = random.random_range(2..=last);
    run.history.watchers.clear();
    let later = acknowledged(run, |_, revision, _| revision >= from);
    // Mark all operations of unknown outcome as failed, because one of them could explain the skipped revision.
    run.history.operations.iter_mut().for_each(|operation| {
        if operation.outcome == Outcome::Unknown {
            operation.outcome = Outcome::Failed;
        }
    });
    later.iter().for_each(|index| *outcome_mut(run, *index).0 += 1);
    !later.is_empty()
}

fn hide_half_of_txn(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = acknowledged(run, |operation, _, response| match (&operation.request, response) {
        (Request::Range(range), Response::Range { pairs, .. }) => {
            range.limit == 0
                && pairs.iter().any(|pair| {
                    let same = |other: &&Pair| other.modified == pair.modified;
                    pair.key.ends_with("-twin") && pairs.iter().filter(same).count() == 2
                })
        }
        _ => false,
    });
    let Some(index) = choose(&candidates, random) else { return false };
    if let Response::Range { pairs, count, .. } = outcome_mut(run, index).1 {
        let is_second_key = |pair: &Pair| pair.key.ends_with("-twin");
        let hidden = pairs.iter().position(is_second_key).expect("the range has such a pair");
        pairs.remove(hidden);
        *count -= 1;
    }
    true
}

fn switch_branch(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = acknowledged(run, |_, _, response| matches!(response, Response::Txn { .. }));
    let Some(index) = choose(&candidates, random) else { return false };
    if let Response::Txn { succeeded, .. } = outcome_mut(run, index).1 {
        *succeeded = !*succeeded;
    }
    true
}

fn change_previous_pair(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = acknowledged(run, |_, _, response| matches!(response, Response::Put { prev: Some(_) }));
    let Some(index) = choose(&candidates, random) else { return false };
    if let Response::Put { prev: Some(pair) } = outcome_mut(run, index).1 {
        pair.version += 1;
    }
    true
}

/// Increments the count in the response to a deletion that found a key. Other deletions are unsuitable: their header
/// has the revision of another write, and if that write's outcome is unknown, the altered deletion could explain the
/// revision.
fn change_deletion_count(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = acknowledged(
        run,
        |_, _, response| matches!(response, Response::Delete { deleted, .. } if *deleted > 0),
    );
    let Some(index) = choose(&candidates, random) else { return false };
    if let Response::Delete { deleted, .. } = outcome_mut(run, index).1 {
        *deleted += 1;
    }
    true
}

fn remove_key_from_range(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = acknowledged(run, |_, _, response| match response {
        Response::Range { pairs, .. } => !pairs.is_empty(),
        _ => false,
    });
    let Some(index) = choose(&candidates, random) else { return false };
    if let Response::Range { pairs, .. } = outcome_mut(run, index).1 {
        pairs.remove(random.random_range(0..pairs.len()));
    }
    true
}

fn read_compacted_revision(run: &mut Run, random: &mut SmallRng) -> bool {
    let reads = acknowledged(run, |operation, _, _| match &operation.request {
        Request::Range(range) => range.revision > 0 && !range.serializable,
        _ => false,
    });
    let Some(index) = choose(&reads, random) else { return false };
    let (start_ns, at) = match &run.history.operations[index] {
        Operation { start_ns, request: Request::Range(range), .. } => (*start_ns, range.revision),
        _ => unreachable!("all of them are ranges"),
    };
    if start_ns < 2 || at >= revision(run, index) {
        return false;
    }
    // A compaction of this revision ends before the read begins.
    let request = Request::Compact { revision: at + 1 };
    let header = acknowledged(run, |other, _, _| other.end_ns < start_ns).into_iter();
    let Some(header) = header.map(|index| revision(run, index)).max().filter(|newest| *newest > at) else {
        return false;
    };
    let outcome = Outcome::Ok { revision: header, response: Response::Compact };
    let compaction =
        Operation { client: 90, member: 0, start_ns: start_ns - 2, end_ns: start_ns - 1, request, outcome };
    run.history.operations.push(compaction);
    true
}

/// Appends operations in which a leased key disappears without a deletion, before the TTL of its lease has passed.
fn end_lease_early(run: &mut Run, random: &mut SmallRng) -> bool {
    let now_ns = run.history.operations.iter().map(|operation| operation.end_ns).max().unwrap_or(0);
    let now_ns = now_ns.max(run.changes.last().map_or(0, |(made_ns, _)| *made_ns)) + 1_000_000_000;
    let (newest, lease) = (i64::try_from(run.changes.len()).expect("there are few revisions") + 1, 900);
    let put = |key: &str, lease: i64| Request::Put {
        key: key.to_owned(),
        value: format!("of {key}"),
        lease,
        prev_kv: false,
    };
    let grant = Request::LeaseGrant { id: lease, ttl_seconds: 1000 };
    let granted = Response::LeaseGrant { id: lease, ttl_seconds: 1000 };
    let steps = [
        (grant, newest, granted),
        (put("leased", lease), newest + 1, Response::Put { prev: None }),
        (put("other", 0), newest + 2, Response::Put { prev: None }),
    ];
    for (number, (request, revision, response)) in (0..).zip(steps) {
        let start_ns = now_ns + number;
        let outcome = Outcome::Ok { revision, response };
        let operation = Operation { client: 90, member: 0, start_ns, end_ns: start_ns + 1, request, outcome };
        run.history.operations.push(operation);
    }
    let keys = Keys { key: "leased".to_owned(), end: "others".to_owned() };
    let request = RangeRequest { keys, ..RangeRequest::default() };
    let other = Pair {
        key: "other".to_owned(),
        value: "of other".to_owned(),
        created: newest + 2,
        modified: newest + 2,
        version: 1,
        lease: 0,
    };
    let outcome = Outcome::Ok { revision: newest + 3, response: range(Some(other)) };
    // The read starts at a random time within the TTL of the lease.
    let start_ns = now_ns + random.random_range(10..999_000_000_000);
    let (request, end_ns) = (Request::Range(request), start_ns + 1);
    run.history.operations.push(Operation { client: 90, member: 0, start_ns, end_ns, request, outcome });
    true
}

fn put_with_revoked_lease(run: &mut Run, random: &mut SmallRng) -> bool {
    let puts = acknowledged(run, |operation, revision, _| {
        matches!(operation.request, Request::Put { lease, .. } if lease != 0) && revision > 2
    });
    let Some(index) = choose(&puts, random) else { return false };
    let Request::Put { lease, .. } = run.history.operations[index].request else { return false };
    // The revocation is acknowledged at the revision before the put.
    let (start_ns, header) = (run.history.operations[index].start_ns, revision(run, index) - 1);
    let outcome = Outcome::Ok { revision: header, response: Response::LeaseRevoke };
    let request = Request::LeaseRevoke { id: lease };
    let end_ns = run.history.operations[index].end_ns;
    run.history.operations.push(Operation { client: 90, member: 0, start_ns, end_ns, request, outcome });
    true
}
