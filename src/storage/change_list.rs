//! Sorts the addresses of changes into the store's order, with about five bytes of memory for each. The key index lists
//! changes by key. With such a list, a reader of the whole store needs no index lookup for each change that it reads.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use prost::encoding::{decode_varint, encode_varint};

use crate::base::ids::FullRevision;

/// The number of changes that are sorted at once, which takes a few milliseconds.
const RUN_CHANGES: usize = if cfg!(test) { 16 } else { 64 << 10 };

/// A change without its key-value pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListedChange {
    pub at: FullRevision,
    pub tombstone: bool,
    pub pair_bytes: usize,
}

/// Changes that are collected in any order, and iterated in revision order.
#[derive(Default)]
pub(crate) struct ChangeList {
    /// Sorted runs. Each change is three varints: the distance from the previous main revision, the sub-revision, and
    /// the length of its pair with the tombstone flag as the lowest bit.
    runs: Vec<Vec<u8>>,
}

impl FromIterator<ListedChange> for ChangeList {
    fn from_iter<I: IntoIterator<Item = ListedChange>>(changes: I) -> Self {
        let (mut changes, mut run, mut runs) = (changes.into_iter().fuse(), Vec::new(), Vec::new());
        loop {
            run.extend(changes.by_ref().take(RUN_CHANGES));
            if run.is_empty() {
                return Self { runs };
            }
            run.sort_unstable_by_key(|change| change.at);
            let (mut encoded, mut previous) = (Vec::new(), 0);
            for ListedChange { at, tombstone, pair_bytes } in run.drain(..) {
                encode_varint((at.main.0 - previous).cast_unsigned(), &mut encoded);
                encode_varint(at.sub.into(), &mut encoded);
                encode_varint((pair_bytes as u64) << 1 | u64::from(tombstone), &mut encoded);
                previous = at.main.0;
            }
            encoded.shrink_to_fit();
            runs.push(encoded);
        }
    }
}

impl ChangeList {
    /// Returns the changes in revision order.
    pub fn iter(&self) -> impl Iterator<Item = ListedChange> {
        let mut heads: BinaryHeap<_> = self.runs.iter().map(|run| Reverse(decode_next(0, run))).collect();
        std::iter::from_fn(move || {
            let mut head = heads.peek_mut()?;
            let Reverse((change, rest)) = *head;
            if rest.is_empty() {
                PeekMut::pop(head);
            } else {
                *head = Reverse(decode_next(change.at.main.0, rest));
            }
            Some(change)
        })
    }
}

/// Decodes the change that follows the main revision `previous` in a run, and returns it with the rest of the run.
fn decode_next(previous: i64, mut run: &[u8]) -> (ListedChange, &[u8]) {
    let mut next = || decode_varint(&mut run).expect("a run holds whole changes");
    let (distance, sub, length) = (next(), next(), next());
    let at = FullRevision::new(previous + distance.cast_signed(), sub as u32);
    (ListedChange { at, tombstone: length & 1 == 1, pair_bytes: (length >> 1) as usize }, run)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn changes_are_listed_in_revision_order(
            changes in proptest::collection::hash_map(
                (prop_oneof![0..9i64, 0..1i64 << 62], any::<u32>()),
                (any::<bool>(), any::<u32>()),
                0..100,
            ),
        ) {
            let listed = |((main, sub), (tombstone, bytes)): (_, (bool, u32))| {
                ListedChange { at: FullRevision::new(main, sub), tombstone, pair_bytes: bytes as usize }
            };
            let mut changes: Vec<_> = changes.into_iter().map(listed).collect();
            let list: ChangeList = changes.iter().copied().collect();
            changes.sort_unstable();
            prop_assert_eq!(list.iter().collect::<Vec<_>>(), changes);
        }
    }
}
