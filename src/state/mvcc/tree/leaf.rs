//! A leaf of the index: a few sorted keys, the newest version of each, and one shared list of their older versions. A
//! key's *slot* is its position in the leaf. Its *number* identifies it in the shared list, and stays the same when
//! slots shift.

use std::ops::Range;

use super::super::history::{Compacted, History, KeyNumber, OlderVersions, Version};
use super::super::keys::Keys;
use super::LEAF_KEYS;
use crate::base::ids::{FullRevision, Revision};

#[derive(Clone, Default)]
pub struct Leaf {
    pub keys: Keys,
    pub newest: Vec<Version>,
    /// The slots whose newest version is a deletion. Counting live keys reads only these bits, without touching the
    /// versions.
    deleted: SlotSet,
    numbers: KeyNumbers,
    older: OlderVersions,
}

/// Maps each slot (a key's position in the leaf) to the stable number that identifies the key's superseded versions.
/// Unused numbers follow the last slot.
#[derive(Clone)]
struct KeyNumbers([KeyNumber; LEAF_KEYS + 1]);

impl Default for KeyNumbers {
    fn default() -> Self {
        Self(std::array::from_fn(slot_number))
    }
}

impl KeyNumbers {
    /// Returns the inverse mapping, from key number to slot.
    fn slots(&self) -> [usize; LEAF_KEYS + 1] {
        let mut slots = [0; LEAF_KEYS + 1];
        self.0.iter().enumerate().for_each(|(slot, number)| slots[usize::from(*number)] = slot);
        slots
    }
}

fn slot_number(slot: usize) -> KeyNumber {
    KeyNumber::try_from(slot).expect("a leaf has fewer than 256 slots")
}

/// A set of slots (key positions in a leaf), with one bit for each.
#[derive(Clone, Copy, Default)]
struct SlotSet(u32);

impl SlotSet {
    fn mask(slots: Range<usize>) -> u32 {
        (1 << slots.end) - (1 << slots.start)
    }

    fn count(self, slots: Range<usize>) -> u32 {
        (self.0 & Self::mask(slots)).count_ones()
    }

    fn set(&mut self, slot: usize, is_set: bool) {
        self.0 = self.0 & !(1 << slot) | u32::from(is_set) << slot;
    }

    /// Inserts a slot. The slots from this one on move up by one.
    fn insert(&mut self, slot: usize, is_set: bool) {
        let below = self.0 & Self::mask(0..slot);
        self.0 = (self.0 - below) << 1 | below;
        self.set(slot, is_set);
    }

    /// Removes a slot. The slots after it move down by one.
    fn remove(&mut self, slot: usize) {
        let below = self.0 & Self::mask(0..slot);
        self.0 = (self.0 >> (slot + 1)) << slot | below;
    }

    fn split_off(&mut self, slot: usize) -> Self {
        let right = Self(self.0 >> slot);
        self.0 &= Self::mask(0..slot);
        right
    }
}

impl Leaf {
    #[inline]
    pub fn history(&self, slot: usize) -> History<'_> {
        History::new(self.newest[slot], self.numbers.0[slot], &self.older)
    }

    /// Returns the slots of the keys in `from..to`. A bound that is `None` excludes no key.
    pub fn slots_in(&self, from: Option<&[u8]>, to: Option<&[u8]>) -> Range<usize> {
        let slot = |key| self.keys.find(key).unwrap_or_else(|slot| slot);
        let end = to.map_or(self.newest.len(), slot);
        from.map_or(0, slot).min(end)..end
    }

    pub fn live_in(&self, slots: Range<usize>) -> u64 {
        slots.len() as u64 - u64::from(self.deleted.count(slots))
    }

    /// Returns the size of the newest pairs in the slots before `slot`. Deletions have length 0, so they add nothing.
    pub fn live_bytes_before(&self, slot: usize) -> u64 {
        self.newest[..slot].iter().map(|version| version.location.length() as u64).sum()
    }

    /// Returns how many of `slots` hold a key that exists at `at`.
    pub fn live_at(&self, slots: impl Iterator<Item = usize>, at: Revision) -> u64 {
        let exists = |slot: &usize| {
            let newest = &self.newest[*slot];
            let visible = if newest.since() <= at { Some(*newest) } else { self.history(*slot).at(at) };
            visible.is_some_and(|version| !version.is_tombstone())
        };
        slots.filter(exists).count() as u64
    }

    pub fn insert(&mut self, slot: usize, key: &[u8], version: Version) {
        self.keys.insert(slot, key);
        self.deleted.insert(slot, version.is_tombstone());
        self.numbers.0[slot..=self.newest.len()].rotate_right(1);
        if self.newest.len() == self.newest.capacity() {
            self.newest.reserve_exact(8);
        }
        self.newest.insert(slot, version);
    }

    /// Removes a key, but not its older versions.
    fn remove(&mut self, slot: usize) {
        self.keys.remove(slot);
        self.deleted.remove(slot);
        self.numbers.0[slot..self.newest.len()].rotate_left(1);
        self.newest.remove(slot);
    }

    pub fn replace(&mut self, slot: usize, version: Version) {
        self.deleted.set(slot, version.is_tombstone());
        let before = std::mem::replace(&mut self.newest[slot], version);
        self.older.push(self.numbers.0[slot], before);
    }

    pub fn split_off(&mut self, slot: usize) -> Self {
        let mut right = Self {
            keys: self.keys.split_off(slot),
            newest: self.newest.split_off(slot),
            deleted: self.deleted.split_off(slot),
            ..Self::default()
        };
        if !self.older.is_empty() {
            let slots = self.numbers.slots();
            let slot_of = |number: KeyNumber| slots[usize::from(number)];
            right.older =
                self.older.renumbered(|number, _| slot_of(number).checked_sub(slot).map(slot_number));
            self.older = self.older.renumbered(|number, _| (slot_of(number) < slot).then_some(number));
        }
        // Release spare capacity. With ascending keys, inserts continue in the right half, so this leaf may never
        // change again.
        self.keys.shrink_to_fit();
        self.newest.shrink_to_fit();
        right
    }

    pub fn append(&mut self, right: &Self) {
        let (slots, offset) = (right.numbers.slots(), self.newest.len());
        let number = |number: KeyNumber| self.numbers.0[offset + slots[usize::from(number)]];
        self.older.append(right.older.renumbered(|old, _| Some(number(old))));
        self.keys.append(&right.keys);
        self.deleted.0 |= right.deleted.0 << offset;
        self.newest.extend_from_slice(&right.newest);
    }

    /// Checks whether the leaf has old versions or tombstones. If not, no compaction can change it.
    pub fn has_history(&self) -> bool {
        !self.older.is_empty() || self.deleted.0 != 0
    }

    /// Returns the effect of a compaction at `revision` on each affected slot, from last to first.
    pub fn compaction(&self, revision: Revision) -> Vec<(usize, Compacted)> {
        let mut has_older = [false; LEAF_KEYS + 1];
        self.older.keys().for_each(|number| has_older[usize::from(number)] = true);
        let has_history =
            |slot: &usize| has_older[usize::from(self.numbers.0[*slot])] || self.newest[*slot].is_tombstone();
        let slots = (0..self.newest.len()).rev().filter(has_history);
        slots.filter_map(|slot| Some((slot, self.history(slot).compact(revision)?))).collect()
    }

    pub fn apply_compaction(&mut self, changes: &[(usize, Compacted)]) {
        // For each key number, the first version to keep; `None` for a removed key.
        let mut kept_from = [Some(FullRevision::new(0, 0)); LEAF_KEYS + 1];
        for (slot, effect) in changes {
            let number = usize::from(self.numbers.0[*slot]);
            match effect {
                Compacted::From(oldest) => kept_from[number] = Some(*oldest),
                Compacted::Gone => {
                    kept_from[number] = None;
                    self.remove(*slot);
                }
            }
        }
        self.older = self.older.renumbered(|number, at| {
            kept_from[usize::from(number)].is_some_and(|oldest| oldest <= at).then_some(number)
        });
    }
}
