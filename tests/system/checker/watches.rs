//! Checks watches: first each session in isolation, then its events against the changes of the replay.

use std::collections::HashMap;

use super::facts::Facts;
use super::history::{Event, History, Session, WatchContent, WatchRequest};
use super::report::{Rule, Source, Violation};

/// The events of one session by revision.
pub struct SessionEvents<'a> {
    client: u64,
    session: &'a Session,
    first: i64,
    last_delivered: i64,
    /// The highest revision of an event.
    newest: i64,
    events: HashMap<i64, Vec<&'a Event>>,
}

/// The events of all sessions.
///
/// # Errors
/// One session breaks a rule by itself.
pub fn index_sessions<'a>(facts: &Facts<'a>) -> Result<Vec<SessionEvents<'a>>, Violation> {
    let mut sessions = Vec::new();
    for (watcher, log) in facts.history.watchers.iter().enumerate() {
        for (index, session) in log.sessions.iter().enumerate() {
            check_session(facts.history, session, (watcher, index))?;
            check_compacted(facts, session, (watcher, index))?;
            sessions.push(SessionEvents::new(log.client, session));
        }
    }
    Ok(sessions)
}

/// Checks order, uniqueness, atomicity, bookmarks and filters.
fn check_session(history: &History, session: &Session, at: (usize, usize)) -> Result<(), Violation> {
    let line = |index: usize| Source::Watch(at.0, at.1, index).line(history);
    let mut newest: Option<(i64, usize)> = None;
    let (mut has_more, mut bookmark) = (false, (0, 0));
    for (index, response) in session.responses.iter().enumerate() {
        match &response.content {
            WatchContent::Created => {}
            WatchContent::Canceled { .. } if index + 1 < session.responses.len() => {
                let after = format!("followed by {}", line(index + 1));
                return Err(Violation::new(Rule::Resumable, [line(index), after]));
            }
            WatchContent::Canceled { .. } => {}
            WatchContent::Progress => {
                if has_more
                    || newest.is_some_and(|(newest, _)| newest > response.revision)
                    || bookmark.0 > response.revision
                {
                    return Err(Violation::new(
                        Rule::Bookmarkable,
                        [line(index), "an earlier response is ahead of it".to_owned()],
                    ));
                }
                bookmark = (response.revision, index);
            }
            WatchContent::Events { events, has_more: more } => {
                for (number, event) in events.iter().enumerate() {
                    check_event(&session.request, event, &line(index))?;
                    let revision = event.pair.modified;
                    if session.first_revision().is_some_and(|first| revision < first) {
                        let first = format!("the watch begins at {:?}", session.first_revision());
                        return Err(Violation::new(Rule::Resumable, [first, line(index)]));
                    }
                    if revision <= bookmark.0 {
                        return Err(Violation::new(Rule::Bookmarkable, [line(bookmark.1), line(index)]));
                    }
                    if revision > response.revision {
                        let header = format!("the header has revision {}", response.revision);
                        return Err(Violation::new(Rule::Ordered, [header, line(index)]));
                    }
                    if let Some((previous, previous_index)) = newest {
                        if previous > revision {
                            return Err(Violation::new(Rule::Ordered, [line(previous_index), line(index)]));
                        }
                        if previous == revision && number == 0 && !has_more {
                            let rule = match has_event(&session.responses[previous_index].content, event) {
                                true => Rule::Unique,
                                false => Rule::Atomic,
                            };
                            return Err(Violation::new(rule, [line(previous_index), line(index)]));
                        }
                    }
                    newest = Some((revision, index));
                }
                has_more = *more;
            }
        }
    }
    Ok(())
}

fn has_event(content: &WatchContent, event: &Event) -> bool {
    matches!(content, WatchContent::Events { events, .. } if events.iter().any(|other| other.pair == event.pair))
}

fn check_event(request: &WatchRequest, event: &Event, line: &str) -> Result<(), Violation> {
    if !wants(request, event) {
        return Err(Violation::new(Rule::Filter, [format!("the request was {request:?}"), line.to_owned()]));
    }
    if event.prev.is_some() && !request.prev_kv {
        return Err(Violation::new(
            Rule::PrevKv,
            ["the previous pair was not requested".to_owned(), line.to_owned()],
        ));
    }
    Ok(())
}

/// Checks that a watch is canceled by a compaction only when its next revision is compacted.
fn check_compacted(facts: &Facts<'_>, session: &Session, at: (usize, usize)) -> Result<(), Violation> {
    let Some(last) = session.responses.last() else { return Ok(()) };
    let WatchContent::Canceled { compacted } = last.content else { return Ok(()) };
    let next = session.first_revision().unwrap_or(0).max(session.last_delivered() + 1);
    if compacted != 0 && (compacted <= next || compacted > facts.compacted) {
        let line = Source::Watch(at.0, at.1, session.responses.len() - 1).line(facts.history);
        let reason =
            format!("its next revision is {next}, and the highest compaction is at {}", facts.compacted);
        return Err(Violation::new(Rule::Resumable, [line, reason]));
    }
    Ok(())
}

fn wants(request: &WatchRequest, event: &Event) -> bool {
    let unwanted = if event.is_delete { request.no_delete } else { request.no_put };
    !unwanted && request.keys.contains(&event.pair.key)
}

impl<'a> SessionEvents<'a> {
    fn new(client: u64, session: &'a Session) -> Self {
        let mut events: HashMap<i64, Vec<&Event>> = HashMap::new();
        for response in &session.responses {
            if let WatchContent::Events { events: delivered, .. } = &response.content {
                delivered.iter().for_each(|event| events.entry(event.pair.modified).or_default().push(event));
            }
        }
        let newest = events.keys().copied().max().unwrap_or(0);
        let oldest = events.keys().copied().min().unwrap_or(i64::MAX);
        let first = session.first_revision().unwrap_or(oldest);
        Self { client, session, first, last_delivered: session.last_delivered(), newest, events }
    }

    /// Compares the delivered events of a revision with its changes. Previous pairs may be missing up to `compacted`.
    ///
    /// # Errors
    /// The delivered events differ from the changes.
    pub fn check(&self, revision: i64, changes: &[Event], compacted: i64) -> Result<(), Violation> {
        let delivered = self.events.get(&revision).map_or(&[][..], Vec::as_slice);
        let is_complete = revision <= self.last_delivered;
        if delivered.is_empty() && (!is_complete || revision < self.first) {
            return Ok(());
        }
        let request = &self.session.request;
        let expected: Vec<&Event> = changes.iter().filter(|event| wants(request, event)).collect();
        for (expected, delivered) in expected.iter().zip(delivered) {
            if (expected.is_delete, &expected.pair) != (delivered.is_delete, &delivered.pair) {
                let is_reordered = expected.pair.key != delivered.pair.key
                    && changes.iter().any(|event| event.pair == delivered.pair);
                let rule = if is_reordered { Rule::Ordered } else { Rule::Event };
                return Err(self.violation(rule, revision, Some(delivered), Some(expected)));
            }
            let may_miss = delivered.prev.is_none() && revision <= compacted;
            if request.prev_kv && delivered.prev != expected.prev && !may_miss {
                return Err(self.violation(Rule::PrevKv, revision, Some(delivered), Some(expected)));
            }
        }
        if delivered.len() > expected.len() {
            return Err(self.violation(Rule::Event, revision, delivered.get(expected.len()).copied(), None));
        }
        if delivered.len() < expected.len() && is_complete {
            let rule = if revision > self.newest { Rule::Bookmarkable } else { Rule::Reliable };
            return Err(self.violation(rule, revision, None, expected.get(delivered.len()).copied()));
        }
        Ok(())
    }

    fn violation(
        &self,
        rule: Rule,
        revision: i64,
        delivered: Option<&Event>,
        expected: Option<&Event>,
    ) -> Violation {
        let line = |event: Option<&Event>| event.map_or("no event".to_owned(), Event::to_string);
        let (client, member) = (self.client, self.session.member);
        let watcher = format!("watcher {client} at member {member} from revision {}", self.first);
        Violation::new(
            rule,
            [
                format!("{watcher}, delivered at revision {revision}: {}", line(delivered)),
                format!("expected: {}", line(expected)),
            ],
        )
    }
}
