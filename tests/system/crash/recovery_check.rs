//! Checks a server after a simulated power cut. Its state must be an exact prefix of the recorded history. The prefix
//! has every acknowledged request, and none that was sent after the cut.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included};
use std::time::Duration;

use decklog::internal::wire::etcdserverpb::{HashKvRequest, PutRequest};

use crate::crash::history::History;
use crate::crash::journal::possible_counts;
use crate::crash::process::Process;
use crate::crash::workload::Workload;
use crate::crash::writer::{LeaseChange, Writer, live_leases};

const DEADLINE: Duration = Duration::from_secs(30);

/// Checks a server that was started on the files left by a power cut at `position` in the workload's trace.
pub async fn check_recovery(workload: &Workload, process: &Process, position: u64) {
    let checked = tokio::time::timeout(DEADLINE, check(workload, process, position)).await;
    checked.unwrap_or_else(|_| panic!("the server does not respond; its log:\n{}", process.log()));
}

async fn check(workload: &Workload, process: &Process, position: u64) {
    let compacted = check_checksum(workload, process, position).await;
    let now = workload.history.check_state(process, 0).await;
    let replayed = replay_history(process, compacted, now).await;
    let revisions = (Excluded(compacted.max(1)), Included(now));
    let is_same = replayed.revisions().iter().eq(workload.history.revisions().range(revisions));
    assert!(is_same, "the history after revision {compacted} differs from the recorded one");
    let live = live_leases(process).await;
    let mut granted = BTreeSet::new();
    for writer in &workload.writers {
        granted.extend(check_writer(writer, position, now, &live));
    }
    assert!(live.is_subset(&granted), "the server has leases that no writer granted: {live:?}");
    let request = PutRequest { key: "afterwards".into(), ..PutRequest::default() };
    let response = process.kv().put(request).await.expect("the server accepts a write").into_inner();
    assert_eq!(
        response.header.expect("every response has a header").revision,
        now + 1,
        "the write does not get the next revision"
    );
}

/// Reads the history after `compacted` through `now` with a new watch.
async fn replay_history(process: &Process, compacted: i64, now: i64) -> History {
    let replayed = History::after(compacted.max(1));
    let watch = tokio::spawn(replayed.clone().follow(process.watch()));
    replayed.wait_for_revision(now).await;
    watch.abort();
    replayed
}

/// Checks that the compacted revision is possible, and that the same content still has the same checksum. Returns the
/// compacted revision.
async fn check_checksum(workload: &Workload, process: &Process, position: u64) -> i64 {
    let mut maintenance = process.maintenance();
    let response =
        maintenance.hash_kv(HashKvRequest { revision: 0 }).await.expect("HashKV succeeds").into_inner();
    let (now, compacted) = (response.hash_revision, response.compact_revision);
    assert!(now <= workload.history.last(), "the server has revision {now}, which was never written");
    let journal = &workload.maintainer.journal;
    let (least, most) = possible_counts(journal, position);
    let compacted_after = |count: usize| count.checked_sub(1).map_or(0, |last| journal[last].effect);
    assert!(
        (least..=most).any(|count| compacted_after(count) == compacted.max(0)),
        "compacted at revision {compacted}, expected one of the compactions {least} to {most} of {journal:?}"
    );
    let mut known = workload.maintainer.hashes.iter().rev();
    // At the compacted revision itself, HashKV returns the checksum from the compaction.
    let is_comparable = |hashed: i64, before: i64| hashed <= now && hashed > before && before == compacted;
    let Some((&(revision, _), &before)) = known.find(|((hashed, before), _)| is_comparable(*hashed, *before))
    else {
        return compacted;
    };
    let response =
        maintenance.hash_kv(HashKvRequest { revision }).await.expect("HashKV succeeds").into_inner();
    let after = (response.hash, response.compact_revision);
    assert_eq!(after, (before, compacted), "the checksum of revision {revision} changed");
    compacted
}

/// Checks that the state follows from a prefix of the writer's requests. Returns all leases that it ever granted.
fn check_writer(writer: &Writer, position: u64, now: i64, live: &BTreeSet<i64>) -> BTreeSet<i64> {
    let journal = &writer.journal;
    let (least, most) = possible_counts(journal, position);
    let (mut leases, mut ever_granted) = (BTreeSet::new(), BTreeSet::new());
    let mut states = vec![leases.clone()];
    for entry in journal {
        match entry.effect.lease {
            Some(LeaseChange::Grant(id)) => ever_granted.extend(leases.insert(id).then_some(id)),
            Some(LeaseChange::Revoke(id)) => assert!(leases.remove(&id), "lease {id} was revoked twice"),
            Some(LeaseChange::Attach(_)) | None => {}
        }
        states.push(leases.clone());
    }
    let live: BTreeSet<i64> = live.intersection(&ever_granted).copied().collect();
    let is_possible = |count: usize| {
        let (applied, missing) = journal.split_at(count);
        let is_through_now = |revision: Option<i64>| revision.is_none_or(|revision| revision <= now);
        let is_after_now = |revision: Option<i64>| revision.is_none_or(|revision| revision > now);
        applied.iter().all(|entry| is_through_now(entry.effect.revision))
            && missing.iter().all(|entry| is_after_now(entry.effect.revision))
            && states[count] == live
    };
    assert!(
        (least..=most).any(is_possible),
        "revision {now} with leases {live:?} does not follow from the first {least} to {most} requests of {journal:?}"
    );
    ever_granted
}
