//! Counts keys in the index. Inner nodes know the number of keys below them. Single keys are examined only
//! where some were created or deleted after the requested revision.

use std::ops::{ControlFlow, Range};

use super::leaf::Leaf;
use super::{Node, Tree};
use crate::base::ids::Revision;
use crate::base::yielding::YieldCounter;

/// A part of a count.
enum Counted<'a> {
    /// A number of keys that exist.
    Live(u64),
    /// Keys to examine, because some may have been created or deleted later.
    ToExamine(&'a Leaf, Range<usize>),
}

impl Tree {
    /// The number of keys whose newest version is not a deletion.
    pub fn live(&self) -> u64 {
        self.root.as_ref().map_or(0, |root| root.stats().live)
    }

    /// The number of keys from `from` up to `to` whose newest version is not a deletion. Without `to`, the
    /// range has no end.
    pub fn count_live(&self, from: &[u8], to: Option<&[u8]>) -> u64 {
        self.count(from, to, Revision(i64::MAX), &YieldCounter::new(false))
    }

    /// The bytes of the newest pairs of the keys that `count_live` counts.
    pub(crate) fn live_bytes(&self, from: &[u8], to: Option<&[u8]>) -> u64 {
        let Some(root) = &self.root else { return 0 };
        let before_end = to.map_or_else(|| root.stats().live_bytes, |to| root.live_bytes_before(to));
        before_end.saturating_sub(root.live_bytes_before(from))
    }

    /// The number of keys that exist at `at`. Single keys are examined only in leaves where some were created
    /// or deleted later. Each of these keys is one step.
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

    /// The number of single keys that `count` examines. Stops at about `at_most` keys.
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

    fn visit_counted<'a>(
        &'a self,
        from: &[u8],
        to: Option<&[u8]>,
        at: Revision,
        visit: &mut impl FnMut(Counted<'a>) -> ControlFlow<()>,
    ) {
        if let Some(root) = &self.root {
            // The visit ends early when `visit` stops it. A root that is a leaf has no statistics, so its few
            // keys are examined.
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

    /// Visits the parts of a count between two keys. `None` means that all keys below this node are within that
    /// bound. `is_current` means that no key of this leaf was created or deleted after `at`.
    fn visit_counted<'a>(
        &'a self,
        (from, to): (Option<&[u8]>, Option<&[u8]>),
        is_current: bool,
        at: Revision,
        visit: &mut impl FnMut(Counted<'a>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match self {
            Self::Leaf(leaf) => {
                let slot = |key| leaf.keys.find(key).unwrap_or_else(|slot| slot);
                let end = to.map_or(leaf.newest.len(), slot);
                let slots = from.map_or(0, slot).min(end)..end;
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
