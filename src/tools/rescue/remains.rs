//! The changes that a damaged store still has. After damage, it may open older rows with a right sum, and these name
//! blocks that have moved since. So the files are searched for a second copy of all that is missing.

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

/// What is left of one or more changes.
pub(super) enum Remnant {
    Change {
        change: StoredChange,
        has_value: bool,
    },
    /// Changes of unknown keys may be missing anywhere in this range, even if others from it were found.
    Gap(Range<FullRevision>),
}

/// The changes of a damaged store, with the copies that can replace missing ones.
pub(super) struct Remains<'a> {
    rows: &'a SalvagedRows,
    logged: &'a LoggedValues,
    /// Whether the rows may lack blocks, so that all data in the files counts.
    pub takes_all_files: bool,
    /// The beginning and the end of each gap.
    gaps: BTreeMap<FullRevision, FullRevision>,
    /// The second copies. A large pair tells only its revision and its key.
    found: BTreeMap<(Revision, Bytes), StoredChange>,
}

impl<'a> Remains<'a> {
    /// `revision` is that of the rows.
    pub fn of(rows: &'a SalvagedRows, logged: &'a LoggedValues, revision: Revision) -> Result<Self, Error> {
        let (mut gaps, mut valueless, mut blocks) =
            (BTreeMap::new(), BTreeSet::new(), SalvagedBlocks::of(rows, logged));
        let mut named = changes_in(&mut blocks).peekable();
        while let Some(next) = named.next() {
            match next {
                SalvagedChange::Whole(_) => {}
                SalvagedChange::WithoutValue(change) => drop(valueless.insert(name_of(&change)?)),
                SalvagedChange::Unknown(start) => {
                    let end = named.peek().map_or(FullRevision::start_of(Revision(revision.0 + 1)), place_of);
                    gaps.insert(start, end.max(start));
                }
            }
        }
        let mut remains = Self { rows, logged, takes_all_files: false, gaps, found: BTreeMap::new() };
        if !remains.gaps.is_empty() || !valueless.is_empty() {
            remains.search(&valueless)?;
        }
        Ok(remains)
    }

    /// Visits all in order. With `takes_all_files`, changes may repeat. Returns the damaged places.
    pub fn visit(&self, mut visit: impl FnMut(Remnant) -> Result<(), Error>) -> Result<Vec<String>, Error> {
        let mut blocks = SalvagedBlocks::of(self.rows, self.logged);
        if self.takes_all_files {
            blocks.search_files();
        }
        for next in best_copies_in(&mut blocks) {
            self.mended(next)?.into_iter().try_for_each(&mut visit)?;
        }
        Ok(blocks.damage)
    }

    fn search(&mut self, valueless: &BTreeSet<(Revision, Bytes)>) -> Result<(), Error> {
        let mut blocks = SalvagedBlocks::of(self.rows, self.logged);
        blocks.search_files();
        for next in changes_in(&mut blocks) {
            let SalvagedChange::Whole(change) = next else { continue };
            let is_in_gap =
                self.gaps.range(..=change.at).next_back().is_some_and(|(_, end)| change.at < *end);
            let name = name_of(&change)?;
            if is_in_gap || !change.tombstone && valueless.contains(&name) {
                self.found.entry(name).or_insert(change);
            }
        }
        Ok(())
    }

    fn mended(&self, salvaged: SalvagedChange) -> Result<Vec<Remnant>, Error> {
        Ok(match salvaged {
            SalvagedChange::Whole(change) => vec![whole(change)],
            SalvagedChange::WithoutValue(change) if change.tombstone => vec![whole(change)],
            SalvagedChange::WithoutValue(change) => match self.found.get(&name_of(&change)?) {
                Some(copy) if is_outline_of(&change, copy)? => {
                    vec![whole(StoredChange { pair: copy.pair.clone(), ..change })]
                }
                _ => vec![Remnant::Change { change, has_value: false }],
            },
            SalvagedChange::Unknown(start) => {
                let gap = start..self.gaps.get(&start).copied().unwrap_or(start);
                let later = self.found.range((start.main, Bytes::new())..).map(|(_, change)| change);
                let near = later.take_while(|change| change.at.main <= gap.end.main);
                let mut inside: Vec<_> = near.filter(|change| gap.contains(&change.at)).cloned().collect();
                inside.sort_by_key(|change| change.at);
                std::iter::once(Remnant::Gap(gap)).chain(inside.into_iter().map(whole)).collect()
            }
        })
    }
}

pub(super) fn pair_of(change: &StoredChange) -> Result<KeyValue, mvcc::Error> {
    KeyValue::decode(change.pair.clone()).map_err(|source| mvcc::Error::DamagedPair { at: change.at, source })
}

/// Whether the pairs are equal but for the value, which an outline lacks.
fn is_outline_of(outline: &StoredChange, change: &StoredChange) -> Result<bool, Error> {
    Ok(pair_of(outline)? == KeyValue { value: Bytes::new(), ..pair_of(change)? })
}

fn name_of(change: &StoredChange) -> Result<(Revision, Bytes), Error> {
    Ok((change.at.main, pair_of(change)?.key))
}

fn whole(change: StoredChange) -> Remnant {
    Remnant::Change { change, has_value: true }
}

fn changes_in(blocks: &mut SalvagedBlocks<'_>) -> impl Iterator<Item = SalvagedChange> {
    std::iter::from_fn(|| blocks.next_block()).flatten()
}

/// The changes in order, each in its most complete copy. Blocks overlap, because a dead one stays in its file for a
/// while. It may name large pairs that the cleaner has since moved into other blocks.
fn best_copies_in(blocks: &mut SalvagedBlocks<'_>) -> impl Iterator<Item = SalvagedChange> {
    let mut held = BTreeMap::<FullRevision, SalvagedChange>::new();
    let settled = move || {
        let Some(block) = blocks.next_block() else {
            return Some(std::mem::take(&mut held)).filter(|rest| !rest.is_empty());
        };
        let first = block.first().map(place_of).unwrap_or_default();
        for next in block {
            if matches!(next, SalvagedChange::Whole(_))
                || matches!(held.get(&place_of(&next)), None | Some(SalvagedChange::Unknown(_)))
            {
                held.insert(place_of(&next), next);
            }
        }
        // No later block begins before this one.
        let later = held.split_off(&first);
        Some(std::mem::replace(&mut held, later))
    };
    std::iter::from_fn(settled).flat_map(BTreeMap::into_values)
}

fn place_of(change: &SalvagedChange) -> FullRevision {
    match change {
        SalvagedChange::Whole(change) | SalvagedChange::WithoutValue(change) => change.at,
        SalvagedChange::Unknown(at) => *at,
    }
}
