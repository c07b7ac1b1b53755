//! Describes why the checker rejected a history: the violated rule, and one line for each contradicting record.

use std::fmt;

use super::history::{Event, History, Operation, Outcome, Pair, Request, Response};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rule {
    /// All revisions are between the first and the highest that the writes explain.
    RevisionCount,
    /// Each revision is made by one write.
    OneWritePerRevision,
    /// An operation sees every revision that was seen before it began.
    RealTime,
    /// Every response matches the state at its revision.
    Response,
    /// A compacted revision cannot be read.
    Compacted,
    /// Every revision has a cause: an acknowledged write, a write of unknown outcome, or the end of a lease.
    Cause,
    /// A lease lives as long as promised, and has no keys after its end.
    Lease,
    /// A watch delivers revisions in order, and the changes of each revision in order.
    Ordered,
    /// A watch delivers no event twice.
    Unique,
    /// A watch delivers all changes of a revision together.
    Atomic,
    /// A watch leaves out no event.
    Reliable,
    /// A watch begins at the requested revision, or reports that it is compacted.
    Resumable,
    /// A watch reports progress only after all events up to that revision.
    Bookmarkable,
    /// A watch delivers only the requested events.
    Filter,
    /// A watch delivers events as they happened.
    Event,
    /// A watch delivers the previous pair only on request, and from the revision before.
    PrevKv,
    /// The search gave up, because the writes of unknown outcome fit in too many ways.
    Undecided,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    pub lines: Vec<String>,
}

impl Violation {
    pub fn new(rule: Rule, lines: impl IntoIterator<Item = String>) -> Self {
        Self { rule, lines: lines.into_iter().collect() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the history breaks {:?}:", self.rule)?;
        self.lines.iter().try_for_each(|line| write!(f, "\n  {line}"))
    }
}

/// The operation or watch response in which a client saw a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Operation(usize),
    /// The indexes of watcher, session and response.
    Watch(usize, usize, usize),
}

impl Source {
    pub fn line(self, history: &History) -> String {
        match self {
            Self::Operation(index) => history.operations[index].to_string(),
            Self::Watch(watcher, session, response) => {
                let client = history.watchers[watcher].client;
                let session = &history.watchers[watcher].sessions[session];
                let (member, response) = (session.member, &session.responses[response]);
                let (at, revision) = (millis(response.at_ns), response.revision);
                format!(
                    "watcher {client} at member {member}, {at} ms, revision {revision}: {:?}",
                    response.content
                )
            }
        }
    }
}

fn millis(ns: u64) -> String {
    format!("{}.{:03}", ns / 1_000_000, ns / 1000 % 1000)
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, member, start_ns, end_ns, request, outcome } = self;
        let (start, end) = (millis(*start_ns), millis(*end_ns));
        write!(f, "client {client} at member {member}, {start}..{end} ms: {request} -> {outcome}")
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put { key, value, lease: 0, .. } => write!(f, "put {key:?}={value:?}"),
            Self::Put { key, value, lease, .. } => write!(f, "put {key:?}={value:?} lease {lease}"),
            Self::Delete { keys, .. } => write!(f, "delete {:?}..{:?}", keys.key, keys.end),
            Self::Range(range) => {
                let kind = if range.serializable { "serializable range" } else { "range" };
                write!(f, "{kind} {:?}..{:?}", range.keys.key, range.keys.end)?;
                if range.revision > 0 { write!(f, " at {}", range.revision) } else { Ok(()) }
            }
            other => write!(f, "{other:?}"),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ok { revision, response } => write!(f, "revision {revision}, {response}"),
            Self::Failed => f.write_str("failed"),
            Self::Unknown => f.write_str("unknown outcome"),
        }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range { pairs, count, .. } => {
                write!(f, "{count} found")?;
                pairs.iter().try_for_each(|pair| write!(f, ", {pair}"))
            }
            other => write!(f, "{other:?}"),
        }
    }
}

impl fmt::Display for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, value, created, modified, version, lease } = self;
        write!(f, "{key:?}={value:?} (created {created}, modified {modified}, version {version}")?;
        if *lease != 0 { write!(f, ", lease {lease})") } else { f.write_str(")") }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_delete {
            true => write!(f, "delete of {:?} at {}", self.pair.key, self.pair.modified)?,
            false => write!(f, "put {}", self.pair)?,
        }
        self.prev.iter().try_for_each(|prev| write!(f, ", previous pair {prev}"))
    }
}
