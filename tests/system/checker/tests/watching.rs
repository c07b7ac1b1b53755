//! Adds simulated watchers to a generated history.

use rand::RngExt;
use rand::rngs::SmallRng;

use crate::checker::history::{Event, Keys, Session, WatchContent, WatchRequest, WatchResponse, Watcher};
use crate::checker::tests::generate::Run;

const MS: u64 = 1_000_000;
/// Watchers in addition to the one that sees everything.
const OTHER_WATCHERS: u64 = 5;

/// Adds watchers to a history. The first sees everything, with previous pairs, and ends with a bookmark.
pub fn add_watchers(run: &mut Run, random: &mut SmallRng) {
    let everything =
        WatchRequest { keys: Keys::all(), start_revision: 1, prev_kv: true, ..WatchRequest::default() };
    let session = watch_session(run, random, everything, (0, usize::MAX));
    run.history.watchers.push(Watcher { client: 100, sessions: vec![session] });
    for number in 1..=OTHER_WATCHERS {
        let request = WatchRequest {
            keys: [Keys::all(), Keys::one("k1"), Keys { key: "k0".to_owned(), end: "k2".to_owned() }]
                [random.random_range(0..3)]
            .clone(),
            start_revision: if random.random() { 0 } else { 1 },
            no_put: random.random_ratio(1, 6),
            no_delete: random.random_ratio(1, 6),
            prev_kv: random.random(),
        };
        let mut watcher = Watcher { client: 100 + number, sessions: Vec::new() };
        let mut begin_ns = random.random_range(0..1000 * MS);
        for _ in 0..random.random_range(1..5) {
            let start_revision = match watcher.next_revision() {
                0 => request.start_revision,
                next => next,
            };
            let max_responses = random.random_range(0..20);
            let request = WatchRequest { start_revision, ..request.clone() };
            let session = watch_session(run, random, request, (begin_ns, max_responses));
            begin_ns = session.responses.last().map_or(begin_ns, |response| response.at_ns);
            watcher.sessions.push(session);
        }
        run.history.watchers.push(watcher);
    }
}

/// A session that begins at `begin_ns` and is lost after the given number of responses.
fn watch_session(
    run: &Run,
    random: &mut SmallRng,
    request: WatchRequest,
    (begin_ns, max_responses): (u64, usize),
) -> Session {
    let mut now_ns = begin_ns + random.random_range(0..20 * MS);
    let mut responses = vec![WatchResponse {
        at_ns: now_ns,
        revision: revision_at(run, now_ns),
        content: WatchContent::Created,
    }];
    let mut next = match request.start_revision {
        0 => responses[0].revision + 1,
        start => start.max(2),
    };
    let compacted = compacted_at(run, now_ns);
    let last = i64::try_from(run.changes.len()).expect("there are few revisions") + 1;
    if compacted > next.min(request.start_revision) && request.start_revision > 0 && begin_ns > 0 {
        let content = WatchContent::Canceled { compacted };
        responses.push(WatchResponse { at_ns: now_ns, revision: responses[0].revision, content });
        return Session { member: 1, start_ns: begin_ns, request, responses };
    }
    while responses.len() <= max_responses && next <= last {
        let last_covered = (next + random.random_range(0..4)).min(last);
        now_ns = now_ns.max(changes_at(run, last_covered).0) + random.random_range(0..20 * MS);
        let mut events: Vec<Event> = Vec::new();
        for revision in next..=last_covered {
            let wanted = changes_at(run, revision).1.iter().filter(|event| wants(&request, event));
            events.extend(wanted.map(|event| {
                let may_miss = revision <= compacted_at(run, now_ns) && random.random_ratio(1, 4);
                let prev = event.prev.clone().filter(|_| request.prev_kv && !may_miss);
                Event { prev, ..event.clone() }
            }));
        }
        next = last_covered + 1;
        let header = revision_at(run, now_ns);
        if events.len() > 1 && random.random_ratio(1, 6) {
            let rest = events.split_off(1);
            responses.push(WatchResponse {
                at_ns: now_ns,
                revision: header,
                content: WatchContent::Events { events, has_more: true },
            });
            events = rest;
        }
        if !events.is_empty() {
            responses.push(WatchResponse {
                at_ns: now_ns,
                revision: header,
                content: WatchContent::Events { events, has_more: false },
            });
        }
        if random.random_ratio(1, 4) || next > last {
            responses.push(WatchResponse {
                at_ns: now_ns,
                revision: last_covered,
                content: WatchContent::Progress,
            });
        }
    }
    Session { member: random.random_range(0..3), start_ns: begin_ns, request, responses }
}

fn wants(request: &WatchRequest, event: &Event) -> bool {
    request.keys.contains(&event.pair.key)
        && !if event.is_delete { request.no_delete } else { request.no_put }
}

/// The time and the events of a revision.
fn changes_at(run: &Run, revision: i64) -> &(u64, Vec<Event>) {
    &run.changes[usize::try_from(revision - 2).expect("the revision is above the first")]
}

/// The newest revision at a time.
fn revision_at(run: &Run, at_ns: u64) -> i64 {
    i64::try_from(run.changes.partition_point(|(made_ns, _)| *made_ns <= at_ns))
        .expect("there are few revisions")
        + 1
}

fn compacted_at(run: &Run, at_ns: u64) -> i64 {
    let before = run.compactions.iter().filter(|(done_ns, _)| *done_ns <= at_ns);
    before.map(|(_, revision)| *revision).max().unwrap_or(0)
}
