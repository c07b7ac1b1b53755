//! Recovers the changes that a corrupt store still contains.
//!
//! The store's rows record where each block of changes is in the block files. After corruption, the store may open an
//! older set of rows with a valid checksum, which refers to blocks that have since moved. So the block files are
//! searched for another copy of every missing change.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use prost::Message;

use super::Error;
use crate::base::ids::{FullRevision, Revision};
use crate::state::mvcc;
use crate::storage::StoredChange;
use crate::storage::salvage::{LoggedValues, SalvagedBlocks, SalvagedChange, SalvagedRows};
use crate::wire::KeyValue;

/// One result of reading a corrupt store: a change, possibly without its value, or a range of missing changes.
pub(super) enum Recovered {
    Change {
        change: StoredChange,
        has_value: bool,
    },
    /// Changes to unknown keys may be missing anywhere in this revision range, even if some changes in it were found.
    Gap(Range<FullRevision>),
}

/// The changes in a corrupt store, together with the copies that can replace missing ones.
pub(super) struct RecoveredChanges<'a> {
    rows: &'a SalvagedRows,
    logged: &'a LoggedValues,
    /// Whether to use every change found in the block files, because the store's index of blocks (its rows) may not
    /// list all of them.
    pub scans_all_files: bool,
    /// The revision ranges in which changes are missing, as a map from start to end.
    gaps: BTreeMap<FullRevision, FullRevision>,
    /// Copies of missing changes, found by searching the block files. They are keyed by main revision and key, because
    /// a large key-value pair, which is stored outside its block, records no sub-revision.
    copies: BTreeMap<(Revision, Bytes), StoredChange>,
}

impl<'a> RecoveredChanges<'a> {
    /// Determines which changes are missing from the store, and searches the block files for copies. `revision` is the
    /// store revision recorded in `rows`.
    pub fn new(rows: &'a SalvagedRows, logged: &'a LoggedValues, revision: Revision) -> Result<Self, Error> {
        let (mut gaps, mut valueless, mut blocks) =
            (BTreeMap::new(), BTreeSet::new(), SalvagedBlocks::new(rows, logged));
        let mut indexed = changes_in(&mut blocks).peekable();
        while let Some(next) = indexed.next() {
            match next {
                SalvagedChange::Intact(_) => {}
                SalvagedChange::WithoutValue(change) => drop(valueless.insert(change_id(&change)?)),
                SalvagedChange::Unknown(start) => {
                    let end =
                        indexed.peek().map_or(FullRevision::start_of(Revision(revision.0 + 1)), revision_of);
                    gaps.insert(start, end.max(start));
                }
            }
        }
        let mut recovered = Self { rows, logged, scans_all_files: false, gaps, copies: BTreeMap::new() };
        if !recovered.gaps.is_empty() || !valueless.is_empty() {
            recovered.search(&valueless)?;
        }
        Ok(recovered)
    }

    /// Calls `visit` for each change and each range of missing changes, in revision order. If all block files are
    /// scanned (`scans_all_files`), changes may repeat. Returns descriptions of the corrupt locations.
    pub fn visit(&self, mut visit: impl FnMut(Recovered) -> Result<(), Error>) -> Result<Vec<String>, Error> {
        let mut blocks = SalvagedBlocks::new(self.rows, self.logged);
        if self.scans_all_files {
            blocks.search_files();
        }
        for next in best_copies_in(&mut blocks) {
            self.repair(next)?.into_iter().try_for_each(&mut visit)?;
        }
        Ok(blocks.damage)
    }

    fn search(&mut self, valueless: &BTreeSet<(Revision, Bytes)>) -> Result<(), Error> {
        let mut blocks = SalvagedBlocks::new(self.rows, self.logged);
        blocks.search_files();
        for next in changes_in(&mut blocks) {
            let SalvagedChange::Intact(change) = next else { continue };
            let is_in_gap =
                self.gaps.range(..=change.at).next_back().is_some_and(|(_, end)| change.at < *end);
            let id = change_id(&change)?;
            if is_in_gap || !change.tombstone && valueless.contains(&id) {
                self.copies.entry(id).or_insert(change);
            }
        }
        Ok(())
    }

    fn repair(&self, salvaged: SalvagedChange) -> Result<Vec<Recovered>, Error> {
        Ok(match salvaged {
            SalvagedChange::Intact(change) => vec![whole(change)],
            SalvagedChange::WithoutValue(change) if change.tombstone => vec![whole(change)],
            SalvagedChange::WithoutValue(change) => match self.copies.get(&change_id(&change)?) {
                Some(copy) if is_summary_of(&change, copy)? => {
                    vec![whole(StoredChange { pair: copy.pair.clone(), ..change })]
                }
                _ => vec![Recovered::Change { change, has_value: false }],
            },
            SalvagedChange::Unknown(start) => {
                let gap = start..self.gaps.get(&start).copied().unwrap_or(start);
                let later = self.copies.range((start.main, Bytes::new())..).map(|(_, change)| change);
                let near = later.take_while(|change| change.at.main <= gap.end.main);
                let mut inside: Vec<_> = near.filter(|change| gap.contains(&change.at)).cloned().collect();
                inside.sort_by_key(|change| change.at);
                std::iter::once(Recovered::Gap(gap)).chain(inside.into_iter().map(whole)).collect()
            }
        })
    }
}

pub(super) fn pair_of(change: &StoredChange) -> Result<KeyValue, mvcc::Error> {
    KeyValue::decode(change.pair.clone()).map_err(|source| mvcc::Error::DamagedPair { at: change.at, source })
}

/// Checks whether two changes hold the same key-value pair apart from the value, which `summary` lacks.
fn is_summary_of(summary: &StoredChange, change: &StoredChange) -> Result<bool, Error> {
    Ok(pair_of(summary)? == KeyValue { value: Bytes::new(), ..pair_of(change)? })
}

fn change_id(change: &StoredChange) -> Result<(Revision, Bytes), Error> {
    Ok((change.at.main, pair_of(change)?.key))
}

fn whole(change: StoredChange) -> Recovered {
    Recovered::Change { change, has_value: true }
}

fn changes_in(blocks: &mut SalvagedBlocks<'_>) -> impl Iterator<Item = SalvagedChange> {
    std::iter::from_fn(|| blocks.next_block()).flatten()
}

/// Returns the changes in revision order, choosing the most complete copy of each.
///
/// Blocks can overlap, because an obsolete block stays in its file for a while. Such a block may refer to large
/// key-value pairs that the store's garbage collection has since moved into other blocks.
fn best_copies_in(blocks: &mut SalvagedBlocks<'_>) -> impl Iterator<Item = SalvagedChange> {
    let mut pending = BTreeMap::<FullRevision, SalvagedChange>::new();
    let settled = move || {
        let Some(block) = blocks.next_block() else {
            return Some(std::mem::take(&mut pending)).filter(|rest| !rest.is_empty());
        };
        let first = block.first().map(revision_of).unwrap_or_default();
        for next in block {
            if matches!(next, SalvagedChange::Intact(_))
                || matches!(pending.get(&revision_of(&next)), None | Some(SalvagedChange::Unknown(_)))
            {
                pending.insert(revision_of(&next), next);
            }
        }
        // Blocks arrive ordered by their first revision, so pending changes before `first` are final.
        let later = pending.split_off(&first);
        Some(std::mem::replace(&mut pending, later))
    };
    std::iter::from_fn(settled).flat_map(BTreeMap::into_values)
}

fn revision_of(change: &SalvagedChange) -> FullRevision {
    match change {
        SalvagedChange::Intact(change) | SalvagedChange::WithoutValue(change) => change.at,
        SalvagedChange::Unknown(at) => *at,
    }
}
