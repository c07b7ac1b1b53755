//! Counts keys in the index. Inner nodes record the number of keys in each subtree, so individual keys are examined
//! only where some were created or deleted after the requested revision.

use std::ops::{ControlFlow, Range};

use super::leaf::Leaf;
use super::{Direction, Node, Tree};
use crate::base::ids::Revision;
use crate::base::yielding::YieldCounter;

/// The contribution of one part of the tree to a key count.
enum Counted<'a> {
    /// A number of keys that are known to exist at the requested revision.
    Live(u64),
    /// Slots of a leaf that must be examined individually, because keys may have been created or deleted after the
    /// requested revision.
    ToExamine(&'a Leaf, Range<usize>),
}

impl Tree {
    /// Returns the number of keys whose newest version is not a deletion.
    pub fn live(&self) -> u64 {
        self.root.as_ref().map_or(0, |root| root.stats().live)
    }

    /// Returns the number of keys in `from..to` whose newest version is not a deletion. Without `to`, the range has no
    /// end.
    pub fn count_live(&self, from: &[u8], to: Option<&[u8]>) -> u64 {
        self.count(from, to, Revision(i64::MAX), &YieldCounter::new(false))
    }

    /// Returns the total size of the newest pairs of the existing keys in `from..to`.
    pub(crate) fn live_bytes(&self, from: &[u8], to: Option<&[u8]>) -> u64 {
        let Some(root) = &self.root else { return 0 };
        let before_end = to.map_or_else(|| root.stats().live_bytes, |to| root.live_bytes_before(to));
        before_end.saturating_sub(root.live_bytes_before(from))
    }

    /// Returns the number of keys in `from..to` that exist at `at`. Keys are examined individually only in leaves where
    /// some were created or deleted later. Each examined key advances `steps`.
    pub fn count(&self, from: &[u8], to: Option<&[u8]>, at: Revision, steps: &YieldCounter) -> u64 {
        let mut live = 0;
        self.visit_counted(from, to, at, &mut |counted| {
            live += match counted {
                Counted::Live(live) => live,
                Counted::ToExamine(leaf, slots) => leaf.live_at(slots.inspect(|_| steps.step()), at),
            };
            ControlFlow::Continue(())
        });
        live
    }

    /// Returns the number of keys that `count` would examine individually. Stops at about `at_most` keys.
    pub fn count_examined(&self, from: &[u8], to: Option<&[u8]>, at: Revision, at_most: usize) -> usize {
        let mut examined = 0;
        self.visit_counted(from, to, at, &mut |counted| {
            if let Counted::ToExamine(_, slots) = counted {
                examined += slots.len();
            }
            if examined < at_most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        examined
    }

    /// Counts the keys that a scan of `from..to` must visit to find `live` keys that exist, either now or at revision
    /// `at`. If some keys of a leaf do not exist, the whole leaf counts. Stops at about `at_most` keys.
    pub fn count_visited(
        &self,
        (from, to): (&[u8], Option<&[u8]>),
        direction: Direction,
        live: usize,
        at: Option<Revision>,
        at_most: usize,
    ) -> usize {
        let (mut visited, mut found) = (0, 0);
        let add = |(leaf, slots): (&Leaf, Range<usize>)| {
            let length = slots.len();
            let live_here =
                at.map_or_else(|| leaf.live_in(slots.clone()), |at| leaf.live_at(slots.clone(), at));
            let live_here = usize::try_from(live_here).unwrap_or(usize::MAX);
            visited += if live_here == length { length.min(live - found) } else { length };
            found += live_here;
            if found < live && visited < at_most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let _stopped = match direction {
            Direction::Ascending => self.range(from, to).leaves().try_for_each(add),
            Direction::Descending => self.descending_leaves(from, to).try_for_each(add),
        };
        visited
    }

    fn visit_counted<'a>(
        &'a self,
        from: &[u8],
        to: Option<&[u8]>,
        at: Revision,
        visit: &mut impl FnMut(Counted<'a>) -> ControlFlow<()>,
    ) {
        if let Some(root) = &self.root {
            // The result only says whether `visit` stopped early. A root leaf has no statistics, so its few keys are
            // always examined.
            let _stopped = root.visit_counted((Some(from), to), false, at, visit);
        }
    }
}

impl Node {
    fn live_bytes_before(&self, key: &[u8]) -> u64 {
        match self {
            Self::Leaf(leaf) => leaf.live_bytes_before(leaf.keys.find(key).unwrap_or_else(|slot| slot)),
            Self::Inner(inner) => {
                let child = inner.child_of(key);
                let left: u64 = inner.stats[..child].iter().map(|stats| stats.live_bytes).sum();
                left + inner.children[child].live_bytes_before(key)
            }
        }
    }

    /// Reports this subtree's contributions to the key count in `from..to`. A bound is `None` if all keys in the
    /// subtree satisfy it. `is_current` means that no key in the subtree was created or deleted after `at`.
    fn visit_counted<'a>(
        &'a self,
        (from, to): (Option<&[u8]>, Option<&[u8]>),
        is_current: bool,
        at: Revision,
        visit: &mut impl FnMut(Counted<'a>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match self {
            Self::Leaf(leaf) => {
                let slots = leaf.slots_in(from, to);
                visit(if is_current {
                    Counted::Live(leaf.live_in(slots))
                } else {
                    Counted::ToExamine(leaf, slots)
                })
            }
            Self::Inner(inner) => {
                let first = from.map_or(0, |from| inner.child_of(from));
                let last = to.map_or(inner.children.len() - 1, |to| inner.child_of(to));
                let mut live = 0;
                for child in first..=last {
                    let stats = inner.stats[child];
                    let is_current = stats.stable_since <= at;
                    let is_partly_in_range =
                        child == first && from.is_some() || child == last && to.is_some();
                    if is_current && !is_partly_in_range {
                        live += stats.live;
                    } else {
                        let ends = (from.filter(|_| child == first), to.filter(|_| child == last));
                        inner.children[child].visit_counted(ends, is_current, at, visit)?;
                    }
                }
                visit(Counted::Live(live))
            }
        }
    }
}
