//! Reconciles the WAL found at startup with the store's applied position.

use super::BEGINNING;
use crate::base::ids::{LogIndex, LogPosition, Term};
use crate::storage::Error;
use crate::storage::wal::WalContent;

/// Checks that the WAL is consistent with a store that has applied `applied`. The store may be behind the WAL but not
/// ahead of it, and no entry may be missing between the two.
pub(crate) fn check_wal_matches_store(content: &WalContent, applied: LogPosition) -> Result<(), Error> {
    let damaged = |detail: String| Err(Error::Damaged { location: "the raft log".to_owned(), detail });
    let LogPosition { index: LogIndex(applied), term: Term(applied_term) } = applied;
    if applied > 0 && content.hard_state.term == 0 {
        return damaged(format!("it is empty, but the store holds the state after entry {applied}"));
    }
    let term = content.hard_state.term.max(content.begins_after.map_or(0, |after| after.term.0));
    if content.entries.is_empty() && term < applied_term {
        return damaged(format!(
            "it ends in term {term}, but the store has applied an entry of term {applied_term}"
        ));
    }
    let (Some(first), Some(last)) = (content.entries.first(), content.entries.last()) else {
        return Ok(());
    };
    if first.index > applied + 1 {
        return damaged(format!(
            "it begins with entry {}, but the store ends with entry {applied}: the entries between are missing",
            first.index
        ));
    }
    if last.index < applied {
        return damaged(format!(
            "it ends with entry {}, but the store holds the state after entry {applied}",
            last.index
        ));
    }
    let offset = applied.checked_sub(first.index).and_then(|offset| usize::try_from(offset).ok());
    if let Some(entry) = offset.and_then(|offset| content.entries.get(offset))
        && entry.term != applied_term
    {
        return damaged(format!(
            "its entry {applied} has term {}, but the store has applied an entry {applied} of term {applied_term}",
            entry.term
        ));
    }
    Ok(())
}

/// Returns the log's base: the position just before the first entry to load into memory. Entries before `applied` are
/// also loaded, because lagging members can use them. Raft needs the base's term, so if the term before the WAL's first
/// entry is unknown, that first entry becomes the base.
pub(crate) fn base_of(content: &WalContent, applied: LogPosition) -> LogPosition {
    let Some(first) = content.entries.first().filter(|first| first.index <= applied.index.0) else {
        return applied;
    };
    let before = LogIndex(first.index - 1);
    match content.begins_after {
        Some(after) if after.index == before => after,
        // The first entry of a new cluster's log follows `BEGINNING`.
        _ if before == BEGINNING.index => BEGINNING,
        _ => LogPosition { index: LogIndex(first.index), term: Term(first.term) },
    }
}
