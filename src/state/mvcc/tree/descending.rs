//! Iterates over the index from the last key of a range to the first.

use std::ops::Range;

use super::leaf::Leaf;
use super::{Entry, Node, Tree};

impl Tree {
    /// Iterates over the keys in `from..to` with their versions, in descending order. Without `to`, the range has no
    /// end.
    pub fn descending<'a>(&'a self, from: &'a [u8], to: Option<&'a [u8]>) -> impl Iterator<Item = Entry<'a>> {
        let leaves = self.descending_leaves(from, to);
        leaves.flat_map(|(leaf, slots)| slots.rev().map(move |slot| Entry { leaf, slot }))
    }

    /// Iterates over the leaves of `from..to` in descending order, each with its slots that are in the range.
    pub(super) fn descending_leaves<'a>(
        &'a self,
        from: &'a [u8],
        to: Option<&'a [u8]>,
    ) -> impl Iterator<Item = (&'a Leaf, Range<usize>)> {
        // The unvisited subtrees in key order, with their bounds. A bound is `None` if all keys in the subtree satisfy it.
        let mut unvisited = Vec::from_iter(self.root.as_ref().map(|root| (root, Some(from), to)));
        std::iter::from_fn(move || {
            loop {
                let (node, from, to) = unvisited.pop()?;
                let inner = match &**node {
                    Node::Leaf(leaf) => return Some((leaf, leaf.slots_in(from, to))),
                    Node::Inner(inner) => inner,
                };
                let first = from.map_or(0, |from| inner.child_of(from));
                let last = to.map_or(inner.children.len() - 1, |to| inner.child_of(to));
                unvisited.extend((first..=last).map(|child| {
                    (&inner.children[child], from.filter(|_| child == first), to.filter(|_| child == last))
                }));
            }
        })
    }
}
