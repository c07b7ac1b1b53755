//! Repairs the WAL while raft is not running. Determines which snapshot can replace a lost store, continues the log
//! after that snapshot, and forces a new single-member cluster. This module holds no state, and writes each change as
//! one WAL record.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;

use super::log::{BEGINNING, base_of, check_wal_matches_store};
use crate::base::ids::{LogIndex, LogPosition, MemberId, Term};
use crate::state::command::{self, Batch, Command, Kind, MemberChange};
use crate::state::members::Membership;
use crate::storage::Error;
use crate::storage::wal::{HardState, Wal, WalContent, WalEntry};
use crate::wire::log::auth_change;
use crate::wire::log::member_change::Kind as Change;

/// The WAL entry kind of a membership change.
pub(super) const CHANGE: u8 = 2;

/// The requirements for a snapshot that can replace a lost store, so that the WAL can continue after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeededSnapshot {
    /// The snapshot must include the entry at this index. The WAL has the entries after it.
    pub at_least: LogIndex,
    /// The WAL does not show which entries it once had, so the snapshot must include every write that was ever
    /// acknowledged.
    pub confirmed: bool,
}

/// Returns the requirements for a snapshot from which this WAL can continue, or `None` if the member has never had an
/// entry.
pub fn needed_snapshot(content: &WalContent) -> Option<NeededSnapshot> {
    let exactly = |at_least| Some(NeededSnapshot { at_least, confirmed: false });
    if let Some(first) = content.entries.first() {
        return exactly(LogIndex(first.index - 1));
    }
    if let Some(after) = content.begins_after {
        return exactly(after.index);
    }
    let commit = LogIndex(content.hard_state.commit);
    (commit > BEGINNING.index).then_some(NeededSnapshot { at_least: commit, confirmed: true })
}

/// Continues the log after a snapshot at `position`. Later entries are kept, because this member has acknowledged them.
/// If the log ends earlier, or has a different uncommitted entry at `position`, it is durably reset to start after the
/// snapshot. `before_reset` is called only in that case, just before the write.
///
/// # Errors
/// `Damaged` if the snapshot contradicts an entry that this member knows to be committed, and disk errors.
pub fn restart_after(
    wal: &mut Wal,
    content: &mut WalContent,
    position: LogPosition,
    before_reset: impl FnOnce(),
) -> Result<(), Error> {
    let local_term = term_of(content, position.index);
    let is_before_first = content.entries.first().is_some_and(|first| first.index == position.index.0 + 1);
    // The term of the entry before the first one may be unknown. But that entry was committed, so it matches.
    if local_term == Some(position.term) || (local_term.is_none() && is_before_first) {
        return Ok(());
    }
    if local_term.is_some() && position.index.0 <= content.hard_state.commit {
        let detail = format!(
            "its committed entry {} is not of term {}, unlike the one in the other member's snapshot",
            position.index, position.term
        );
        return Err(Error::Damaged { location: "the raft log".to_owned(), detail });
    }
    before_reset();
    begin_after(wal, content, position)
}

/// Durably discards all entries, and records that the log starts after `position`, which the store already contains.
pub(crate) fn begin_after(
    wal: &mut Wal,
    content: &mut WalContent,
    position: LogPosition,
) -> Result<(), Error> {
    let HardState { term, vote, .. } = content.hard_state;
    // Clear the vote if the term advances, because this member has not voted in the new term.
    let vote = if position.term.0 > term { 0 } else { vote };
    let hard_state = HardState { term: term.max(position.term.0), vote, commit: position.index.0 };
    wal.begin_after(hard_state, position)?;
    wal.flush()?;
    content.hard_state = hard_state;
    content.begins_after = Some(position);
    content.entries.clear();
    Ok(())
}

fn term_of(content: &WalContent, index: LogIndex) -> Option<Term> {
    let Some(first) = content.entries.first().map(|first| first.index) else {
        return content.begins_after.filter(|after| after.index == index).map(|after| after.term);
    };
    if index.0 + 1 == first {
        return content.begins_after.filter(|after| after.index == index).map(|after| after.term);
    }
    let offset = usize::try_from(index.0.checked_sub(first)?).ok()?;
    content.entries.get(offset).map(|entry| Term(entry.term))
}

/// Makes `local_id` the only member of its cluster, treating all entries in the log as committed. Appends membership
/// changes that remove the other members, in a new term that this member leads. They form one WAL record, so a crash
/// leaves all of them or none. Does nothing if `local_id` is already the only member.
///
/// # Errors
/// `NotAMember` if `local_id` has no data or was removed. `Log` if the WAL and the store contradict each other, and for
/// disk errors.
pub fn force_new_cluster(
    wal: &mut Wal,
    content: &mut WalContent,
    applied: LogPosition,
    members: Membership,
    local_id: MemberId,
) -> Result<(), super::Error> {
    check_wal_matches_store(content, applied)?;
    append_removals(wal, content, applied, members, local_id, Vec::new())
}

/// Makes `local_id` the only member of its cluster. Unlike `force_new_cluster`, ignores a removal of `local_id` that is
/// not known to be committed. The leader may have been lost during that removal, and this member may hold the only
/// remaining data.
pub(crate) fn continue_alone(
    wal: &mut Wal,
    content: &mut WalContent,
    applied: LogPosition,
    members: Membership,
    local_id: MemberId,
) -> Result<(), super::Error> {
    check_wal_matches_store(content, applied)?;
    let committed = content.hard_state.commit.max(applied.index.0);
    let removes_self = |entry: &WalEntry| {
        entry.index > committed
            && entry.kind == CHANGE
            && change_of(entry).is_ok_and(|change| change.kind == Some(Change::Remove(local_id.0)))
    };
    let first = content.entries.iter().position(removes_self).unwrap_or(content.entries.len());
    let without_removal =
        |entry| if removes_self(&entry) { WalEntry { kind: 0, data: Bytes::new(), ..entry } } else { entry };
    let tail = content.entries.split_off(first).into_iter().map(without_removal).collect();
    append_removals(wal, content, applied, members, local_id, tail)
}

/// Appends and commits, in a new term, the changes that leave `local_id` as the only member and a voter. `tail` holds
/// entries that follow those in `content`, and that are first rewritten in the new term.
fn append_removals(
    wal: &mut Wal,
    content: &mut WalContent,
    applied: LogPosition,
    members: Membership,
    local_id: MemberId,
    tail: Vec<WalEntry>,
) -> Result<(), super::Error> {
    let mut logged = changes_after(content, applied.index)?;
    for entry in tail.iter().filter(|entry| entry.kind == CHANGE) {
        logged.push(change_of(entry)?);
    }
    let members = with_changes(members, logged);
    let Some(member) = members.get(local_id) else {
        return Err(super::Error::NotAMember(local_id));
    };
    let promotion = member.is_learner.then_some(Change::Promote(local_id.0));
    let others = members.list().into_iter().filter(|member| member.id != local_id.0);
    let changes: Vec<_> = promotion.into_iter().chain(others.map(|other| Change::Remove(other.id))).collect();
    if changes.is_empty() && tail.is_empty() {
        return Ok(());
    }
    let (last, newest) =
        tail.last().or(content.entries.last()).map_or((applied.index.0, 0), |last| (last.index, last.term));
    // The removed members may have different entries at these indexes. A term above any that this member knows
    // distinguishes the new entries from those of its last leader.
    let term = 1 + content.hard_state.term.max(applied.term.0).max(newest);
    let entry = |(index, kind): (u64, Change)| WalEntry {
        index,
        term,
        kind: CHANGE,
        data: batch_of(local_id, MemberChange { kind: Some(kind), ..MemberChange::default() }),
    };
    let dropped = changes.iter().filter(|change| matches!(change, Change::Remove(_))).count();
    let commit = last + changes.len() as u64;
    let tail = tail.into_iter().map(|entry| WalEntry { term, ..entry });
    let entries: Vec<_> = tail.chain((last + 1..).zip(changes).map(entry)).collect();
    let hard_state = HardState { term, vote: local_id.0, commit };
    tracing::warn!(dropped, term, "this member is now the only member of its cluster");
    wal.append(Some(hard_state), &entries)?;
    wal.flush()?;
    content.hard_state = hard_state;
    content.entries.extend(entries);
    Ok(())
}

/// Returns the members that committed entries after `applied` remove, although the store still lists them. `members` is
/// the membership at `applied`.
///
/// # Errors
/// `Damaged` for an entry that cannot be decoded.
pub fn removed_after(
    content: &WalContent,
    applied: LogIndex,
    members: &Membership,
) -> Result<BTreeSet<MemberId>, Error> {
    let after = with_changes(
        members.clone(),
        changes_between(content, applied, LogIndex(content.hard_state.commit))?,
    );
    Ok(after.removed().filter(|id| !members.is_removed(*id)).collect())
}

/// Returns two memberships: as of the last committed entry, and as of the last entry in the WAL. `members` is the
/// membership at `applied`.
pub(crate) fn memberships_in_wal(
    content: &WalContent,
    applied: LogIndex,
    members: Membership,
) -> Result<[Membership; 2], Error> {
    let committed = changes_between(content, applied, LogIndex(content.hard_state.commit))?;
    Ok([with_changes(members.clone(), committed), with_changes(members, changes_after(content, applied)?)])
}

/// Returns `members` after applying `changes`. As in consensus and `apply`, a rejected change has no effect.
fn with_changes(mut members: Membership, changes: Vec<MemberChange>) -> Membership {
    for change in changes {
        if let Err(rejection) = members.apply(&change) {
            tracing::debug!(%rejection, "refused a membership change in the log");
        }
    }
    members
}

/// Returns the position of the last entry that may hold a client's change to keys, leases or users, ignoring entries
/// that the cluster writes by itself. Falls back to the start of the log.
pub(crate) fn last_client_write(content: &WalContent, applied: LogPosition) -> LogPosition {
    let is_client_write = |command: &Command| match &command.kind {
        Some(Kind::Put(_) | Kind::DeleteRange(_) | Kind::Txn(_) | Kind::LeaseGrant(_)) | None => true,
        Some(Kind::LeaseRevoke(_)) => command.only_in_term == 0,
        Some(Kind::Auth(change)) => !matches!(change.kind, Some(auth_change::Kind::Login(_))),
        Some(_) => false,
    };
    let has_write = |entry: &&WalEntry| {
        !entry.data.is_empty()
            && command::decode(entry.index, &entry.data)
                .map_or(true, |batch| batch.commands.iter().any(is_client_write))
    };
    let position = |entry: &WalEntry| LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
    content.entries.iter().rfind(has_write).map_or_else(|| base_of(content, applied), position)
}

fn batch_of(proposer: MemberId, change: MemberChange) -> Bytes {
    let commands = vec![Kind::MemberChange(change).into()];
    Batch { proposer: proposer.0, sequence: 0, commands }.encode_to_vec().into()
}

/// The membership changes in the log after `after`, in order.
///
/// # Errors
/// `Damaged` for an entry that cannot be decoded.
pub fn changes_after(content: &WalContent, after: LogIndex) -> Result<Vec<MemberChange>, Error> {
    changes_between(content, after, LogIndex(u64::MAX))
}

fn changes_between(
    content: &WalContent,
    after: LogIndex,
    through: LogIndex,
) -> Result<Vec<MemberChange>, Error> {
    let is_between = |entry: &&WalEntry| entry.index > after.0 && entry.index <= through.0;
    let entries = content.entries.iter().filter(is_between).filter(|entry| entry.kind == CHANGE);
    entries.map(change_of).collect()
}

fn change_of(entry: &WalEntry) -> Result<MemberChange, Error> {
    let damaged = |detail: String| Error::Damaged { location: format!("log entry {}", entry.index), detail };
    let batch = command::decode(entry.index, &entry.data).map_err(|error| damaged(error.to_string()))?;
    match batch.commands.into_iter().next().and_then(|command| command.kind) {
        Some(Kind::MemberChange(change)) => Ok(change),
        _ => Err(damaged("it has no membership change".to_owned())),
    }
}

#[cfg(test)]
mod tests;
