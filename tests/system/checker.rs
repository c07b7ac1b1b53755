//! Checks a recorded history of client operations against etcd's guarantees. The key space is strictly serializable.
//! Watches are ordered, unique, reliable, atomic, resumable and bookmarkable. No lease expires before its TTL.
//!
//! The response to a write contains its revision, so the order of acknowledged writes is known. That order must agree
//! with real time and with every response. Only writes of unknown outcome need a search, and one observed change
//! usually identifies such a write.

mod facts;
pub mod history;
mod replay;
pub mod report;
pub mod state;
mod tests;
mod watches;
mod wire;

use facts::Facts;
use history::{History, WatchContent};
use replay::{Cause, Replay};
use report::Violation;

/// Statistics of a history that passed the check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub operations: usize,
    /// Revisions above the first.
    pub revisions: usize,
    /// Revisions that were made by writes of unknown outcome.
    pub by_unknown_writes: usize,
    /// Revisions that were made by expired leases.
    pub by_expired_leases: usize,
    /// Events that watches delivered.
    pub events: usize,
}

/// Checks whether a cluster that upholds etcd's guarantees could have produced the history.
///
/// # Errors
/// The operations that contradict each other.
pub fn check(history: &History) -> Result<Summary, Violation> {
    let facts = Facts::new(history)?;
    let sessions = watches::index_sessions(&facts)?;
    let causes = Replay::new(&facts, &sessions).run()?;
    let sessions = history.watchers.iter().flat_map(|watcher| &watcher.sessions);
    let responses = sessions.flat_map(|session| &session.responses);
    let count = |wanted: &dyn Fn(&Cause) -> bool| causes.iter().filter(|cause| wanted(cause)).count();
    Ok(Summary {
        operations: history.operations.len(),
        revisions: causes.len(),
        by_unknown_writes: count(&|cause| match cause {
            Cause::Operation(index) => history.operations[*index].outcome == history::Outcome::Unknown,
            Cause::Expiry(_) => false,
        }),
        by_expired_leases: count(&|cause| matches!(cause, Cause::Expiry(_))),
        events: responses
            .map(|response| match &response.content {
                WatchContent::Events { events, .. } => events.len(),
                _ => 0,
            })
            .sum(),
    })
}
