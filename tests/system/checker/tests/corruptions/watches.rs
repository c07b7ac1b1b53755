//! Corruptions of watch responses. They alter the first watcher, which receives every event.

use rand::RngExt;
use rand::rngs::SmallRng;

use super::{Corruption, choose};
use crate::checker::history::{Event, WatchContent, WatchResponse};
use crate::checker::tests::generate::Run;

pub const ALL: &[(&str, Corruption)] = &[
    ("a missing event", remove_event),
    ("a missing response", remove_response),
    ("a duplicate event", duplicate_event),
    ("a duplicate response", duplicate_response),
    ("revisions out of order", reorder_revisions),
    ("changes of one revision out of order", reorder_changes),
    ("an event newer than its header", lower_header),
    ("a split revision", split_revision),
    ("a wrong previous pair of an event", change_previous_pair),
    ("an unrequested previous pair", drop_prev_kv_request),
    ("an event with a wrong value", change_value),
    ("a wrong event type", change_event_type),
    ("an event of a filtered type", filter_event_type),
    ("an event of another key", exclude_key),
    ("a bookmark ahead of events", add_early_bookmark),
    ("a bookmark without the events before it", remove_events_before_bookmark),
    ("an event before the start revision", start_after_event),
    ("a wrong compact revision", cancel_without_compaction),
    ("events after the cancellation", cancel_before_events),
    ("an event before its write began", deliver_before_write),
];

/// The first watcher's responses.
fn responses(run: &mut Run) -> &mut Vec<WatchResponse> {
    &mut run.history.watchers[0].sessions[0].responses
}

/// Returns the response index and event index of each of the first watcher's events that satisfies `fits`.
fn find_events(run: &mut Run, fits: impl Fn(&[Event], usize) -> bool) -> Vec<(usize, usize)> {
    let mut found = Vec::new();
    for (index, response) in responses(run).iter().enumerate() {
        if let WatchContent::Events { events, has_more: false } = &response.content {
            let candidates = (0..events.len()).filter(|number| fits(events, *number));
            found.extend(candidates.map(|number| (index, number)));
        }
    }
    found
}

fn events(run: &mut Run, index: usize) -> &mut Vec<Event> {
    match &mut responses(run)[index].content {
        WatchContent::Events { events, .. } => events,
        _ => unreachable!("only responses with events are chosen"),
    }
}

fn remove_event(run: &mut Run, random: &mut SmallRng) -> bool {
    // With one of several deletions missing, the revision could come from a deletion of unknown outcome.
    let is_one_of_several = |events: &[Event], removed: &Event| {
        let deleted = events.iter().filter(|event| event.is_delete);
        removed.is_delete && deleted.filter(|event| event.pair.modified == removed.pair.modified).count() > 1
    };
    let candidates =
        find_events(run, |events, number| events.len() > 1 && !is_one_of_several(events, &events[number]));
    let Some((index, number)) = choose(&candidates, random) else { return false };
    events(run, index).remove(number);
    true
}

/// Removes a response with events. The session's final progress notification still claims that they were delivered.
fn remove_response(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, _)) = choose(&find_events(run, |_, _| true), random) else { return false };
    responses(run).remove(index);
    true
}

fn duplicate_event(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, number)) = choose(&find_events(run, |_, _| true), random) else { return false };
    let event = events(run, index)[number].clone();
    events(run, index).insert(number, event);
    true
}

fn duplicate_response(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, _)) = choose(&find_events(run, |_, _| true), random) else { return false };
    let again = responses(run)[index].clone();
    responses(run).insert(index + 1, again);
    true
}

fn reorder_revisions(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = find_events(run, |events, number| {
        number > 0 && events[number - 1].pair.modified < events[number].pair.modified
    });
    let Some((index, number)) = choose(&candidates, random) else { return false };
    events(run, index).swap(number - 1, number);
    true
}

fn reorder_changes(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = find_events(run, |events, number| {
        number > 0 && events[number - 1].pair.modified == events[number].pair.modified
    });
    let Some((index, number)) = choose(&candidates, random) else { return false };
    events(run, index).swap(number - 1, number);
    true
}

fn lower_header(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, number)) = choose(&find_events(run, |_, _| true), random) else { return false };
    responses(run)[index].revision = events(run, index)[number].pair.modified - 1;
    true
}

fn split_revision(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = find_events(run, |events, number| {
        number > 0 && events[number - 1].pair.modified == events[number].pair.modified
    });
    let Some((index, number)) = choose(&candidates, random) else { return false };
    let rest = events(run, index).split_off(number);
    let first = &responses(run)[index];
    let content = WatchContent::Events { events: rest, has_more: false };
    let rest = WatchResponse { at_ns: first.at_ns, revision: first.revision, content };
    responses(run).insert(index + 1, rest);
    true
}

fn change_previous_pair(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = find_events(run, |events, number| events[number].prev.is_some());
    let Some((index, number)) = choose(&candidates, random) else { return false };
    if let Some(prev) = &mut events(run, index)[number].prev {
        prev.value.push('!');
    }
    true
}

fn drop_prev_kv_request(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = find_events(run, |events, number| events[number].prev.is_some());
    run.history.watchers[0].sessions[0].request.prev_kv = false;
    choose(&candidates, random).is_some()
}

fn change_value(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = find_events(run, |events, number| !events[number].is_delete);
    let Some((index, number)) = choose(&candidates, random) else { return false };
    events(run, index)[number].pair.value.push('!');
    true
}

fn change_event_type(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, number)) = choose(&find_events(run, |_, _| true), random) else { return false };
    let event = &mut events(run, index)[number];
    event.is_delete = !event.is_delete;
    true
}

fn filter_event_type(run: &mut Run, random: &mut SmallRng) -> bool {
    let candidates = find_events(run, |_, _| true);
    let Some((index, number)) = choose(&candidates, random) else { return false };
    let is_delete = events(run, index)[number].is_delete;
    let request = &mut run.history.watchers[0].sessions[0].request;
    if is_delete {
        request.no_delete = true
    } else {
        request.no_put = true
    }
    true
}

fn exclude_key(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, number)) = choose(&find_events(run, |_, _| true), random) else { return false };
    // The watched range now begins after this key.
    let key = events(run, index)[number].pair.key.clone();
    run.history.watchers[0].sessions[0].request.keys.key = format!("{key}\0");
    true
}

fn add_early_bookmark(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, number)) = choose(&find_events(run, |_, _| true), random) else { return false };
    let revision = events(run, index)[number].pair.modified;
    let at_ns = responses(run)[index].at_ns;
    responses(run).insert(index, WatchResponse { at_ns, revision, content: WatchContent::Progress });
    true
}

fn remove_events_before_bookmark(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, _)) = choose(&find_events(run, |_, _| true), random) else { return false };
    let responses = responses(run);
    let last = responses.last().expect("the session ends with a bookmark").clone();
    responses.truncate(index);
    responses.push(last);
    true
}

fn start_after_event(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, number)) = choose(&find_events(run, |_, _| true), random) else { return false };
    let revision = events(run, index)[number].pair.modified;
    run.history.watchers[0].sessions[0].request.start_revision = revision + 1;
    true
}

fn cancel_without_compaction(run: &mut Run, random: &mut SmallRng) -> bool {
    let highest = run.history.operations.iter().filter_map(|operation| match operation.request {
        crate::checker::history::Request::Compact { revision } => Some(revision),
        _ => None,
    });
    let compacted = highest.max().unwrap_or(0) + random.random_range(1..5);
    let responses = responses(run);
    let (at_ns, revision) = (responses[0].at_ns, responses[0].revision);
    responses.truncate(1);
    responses.push(WatchResponse { at_ns, revision, content: WatchContent::Canceled { compacted } });
    true
}

fn cancel_before_events(run: &mut Run, random: &mut SmallRng) -> bool {
    let Some((index, _)) = choose(&find_events(run, |_, _| true), random) else { return false };
    let next = &responses(run)[index];
    let end = WatchResponse {
        at_ns: next.at_ns,
        revision: next.revision,
        content: WatchContent::Canceled { compacted: 0 },
    };
    responses(run).insert(index, end);
    true
}

fn deliver_before_write(run: &mut Run, random: &mut SmallRng) -> bool {
    use crate::checker::history::{Outcome, Request};
    let starts: Vec<(i64, u64)> = run
        .history
        .operations
        .iter()
        .filter_map(|operation| match (&operation.request, &operation.outcome) {
            (Request::Put { .. }, Outcome::Ok { revision, .. }) => Some((*revision, operation.start_ns)),
            _ => None,
        })
        .collect();
    let Some((revision, start_ns)) = choose(&starts, random).filter(|(_, start_ns)| *start_ns > 0) else {
        return false;
    };
    let candidates = find_events(run, |events, number| events[number].pair.modified >= revision);
    let Some((index, _)) = choose(&candidates, random) else { return false };
    responses(run)[index].at_ns = start_ns - 1;
    true
}
