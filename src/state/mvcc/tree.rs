//! The index: a copy-on-write, order-statistic B-tree from keys to their versions. For each subtree, it records the
//! number and size of the existing keys, and when a key was last created or deleted. A clone costs one reference count
//! and is unaffected by later writes, which copy any shared nodes on their path.
//!
//! A node stores its keys in one byte string and its versions in one array, so copying a node copies two blocks of
//! memory. A key costs its own length plus about 40 bytes.

mod builder;
mod count;
mod descending;
mod leaf;
mod pruning;

use std::sync::Arc;

pub use builder::TreeBuilder;
use leaf::Leaf;

use super::history::{History, Version};
use super::keys::{Keys, prefetch};
use crate::base::ids::Revision;

/// The maximum number of keys in a leaf, and of children in an inner node. A put copies the nodes on its path, but each
/// node has a memory overhead. Compared with 24 keys per leaf, 48 make a put take 3 % more CPU time, and save 5 MiB per
/// million keys.
const LEAF_KEYS: usize = 24;
const INNER_CHILDREN: usize = 32;
/// A node below a quarter of its maximum size is merged with a neighbour.
const LEAF_SMALL: usize = LEAF_KEYS / 4;
const INNER_SMALL: usize = INNER_CHILDREN / 4;

#[derive(Clone, Default)]
pub struct Tree {
    root: Option<Arc<Node>>,
}

/// The order in which the keys of a range are visited.
#[derive(Clone, Copy, Debug)]
pub enum Direction {
    Ascending,
    Descending,
}

#[derive(Clone)]
enum Node {
    Leaf(Leaf),
    Inner(Inner),
}

#[derive(Clone, Default)]
struct Inner {
    /// A lower bound for the keys of each child. Searches ignore the first child's bound.
    lower_bounds: Keys,
    stats: Vec<SubtreeStats>,
    children: Vec<Arc<Node>>,
}

/// Statistics about the keys in a subtree, so that counting need not visit them.
#[derive(Clone, Copy, Default)]
struct SubtreeStats {
    /// The number of keys whose newest version is not a deletion.
    live: u64,
    /// The total size of the newest pairs of the existing keys.
    live_bytes: u64,
    /// No key in the subtree was created or deleted after this revision.
    stable_since: Revision,
}

/// The effect of adding a version to a subtree.
struct Pushed {
    version: Version,
    /// The change in the number of live keys, and in their bytes.
    live: i64,
    live_bytes: i64,
    split: Option<Split>,
}

/// The new right half of a node that was split, with the lower bound of its keys.
struct Split {
    low: Vec<u8>,
    node: Arc<Node>,
}

impl Tree {
    /// Returns the versions of `key`.
    pub fn get(&self, key: &[u8]) -> Option<History<'_>> {
        self.entry(key).map(|entry| entry.history())
    }

    pub fn entry(&self, key: &[u8]) -> Option<Entry<'_>> {
        let mut node = self.root.as_deref()?;
        loop {
            node.prefetch();
            match node {
                Node::Inner(inner) => node = &inner.children[inner.child_of(key)],
                Node::Leaf(leaf) => return leaf.keys.find(key).ok().map(|slot| Entry { leaf, slot }),
            }
        }
    }

    /// Adds a version of `key` and returns it. `next` builds it from the key's newest version, if there is one.
    pub fn push(&mut self, key: &[u8], next: impl FnOnce(Option<Version>) -> Version) -> Version {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Leaf::default())));
        let Pushed { version, split, .. } = push_into(root, key, next);
        split.into_iter().for_each(|right| add_level(root, right));
        version
    }

    /// Iterates over the keys in `from..to` with their versions, in order. Without `to`, the range has no end.
    pub fn range<'a>(&'a self, from: &[u8], to: Option<&'a [u8]>) -> Range<'a> {
        let mut range = Range { path: Vec::new(), in_range: None, leaf: None, to };
        if let Some(root) = self.root.as_deref() {
            range.descend_to(root, from);
        }
        range
    }
}

/// A key in the index with its versions. Reading only the versions does not touch the key's memory.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    leaf: &'a Leaf,
    slot: usize,
}

impl<'a> Entry<'a> {
    pub fn key(&self) -> &'a [u8] {
        self.leaf.keys.get(self.slot)
    }

    #[inline]
    pub fn history(&self) -> History<'a> {
        self.leaf.history(self.slot)
    }
}

/// An iterator over keys and their versions, in order.
pub struct Range<'a> {
    /// The inner nodes above the leaf, each with the index of the next child.
    path: Vec<(&'a Inner, usize)>,
    /// The number of children of the current leaf's parent whose keys are all known to be below the end of the range.
    in_range: Option<usize>,
    /// The current leaf, and its remaining slots.
    leaf: Option<(&'a Leaf, std::ops::Range<usize>)>,
    to: Option<&'a [u8]>,
}

impl<'a> Range<'a> {
    /// Returns the next key, skipping leaves that have no old versions and no tombstones.
    pub(super) fn next_with_history(&mut self) -> Option<Entry<'a>> {
        while self.leaf.as_ref().is_some_and(|(leaf, slots)| slots.is_empty() || !leaf.has_history()) {
            self.leaf = None;
            self.next_leaf();
        }
        self.next()
    }

    fn descend_to(&mut self, mut node: &'a Node, from: &[u8]) {
        loop {
            node.prefetch();
            match node {
                Node::Inner(inner) => {
                    let child = inner.child_of(from);
                    self.path.push((inner, child + 1));
                    node = &inner.children[child];
                }
                Node::Leaf(leaf) => {
                    self.enter(leaf, leaf.keys.find(from).unwrap_or_else(|slot| slot));
                    return;
                }
            }
        }
    }

    fn next_leaf(&mut self) {
        while let Some((inner, next)) = self.path.last_mut() {
            let Some(mut node) = inner.children.get(*next) else {
                self.path.pop();
                continue;
            };
            *next += 1;
            loop {
                match &**node {
                    Node::Inner(inner) => {
                        self.path.push((inner, 1));
                        self.in_range = None;
                        node = &inner.children[0];
                    }
                    Node::Leaf(leaf) => {
                        self.enter(leaf, 0);
                        return;
                    }
                }
            }
        }
    }

    /// Moves the iterator to slot `first` of `leaf`. The leaf's keys are compared with `to` only if they may reach it.
    fn enter(&mut self, leaf: &'a Leaf, first: usize) {
        let mut end = leaf.newest.len();
        if let Some(to) = self.to
            && !self.is_in_range(to)
            && end > first
            && leaf.keys.get(end - 1) >= to
        {
            // The range ends within this leaf.
            end = leaf.keys.find_from(first, to).unwrap_or_else(|slot| slot);
            self.path.clear();
        }
        self.leaf = Some((leaf, first..end));
    }

    /// Checks whether all keys of the child node being visited are known to be below `to`, the end of the range.
    fn is_in_range(&mut self, to: &[u8]) -> bool {
        let Some((inner, next)) = self.path.last() else { return false };
        *next <= *self.in_range.get_or_insert_with(|| inner.child_of(to))
    }

    /// Iterates over the remaining leaves, each with its slots that are in the range.
    fn leaves(mut self) -> impl Iterator<Item = (&'a Leaf, std::ops::Range<usize>)> {
        std::iter::from_fn(move || self.leaf.take().inspect(|_| self.next_leaf()))
    }
}

impl<'a> Iterator for Range<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        loop {
            let (leaf, slots) = self.leaf.as_mut()?;
            if let Some(slot) = slots.next() {
                return Some(Entry { leaf, slot });
            }
            self.leaf = None;
            self.next_leaf();
        }
    }
}

impl Node {
    fn stats(&self) -> SubtreeStats {
        match self {
            Self::Leaf(leaf) => SubtreeStats {
                live: leaf.live_in(0..leaf.newest.len()),
                live_bytes: leaf.live_bytes_before(leaf.newest.len()),
                stable_since: leaf.newest.iter().map(Version::since).max().unwrap_or_default(),
            },
            Self::Inner(inner) => SubtreeStats {
                live: inner.stats.iter().map(|stats| stats.live).sum(),
                live_bytes: inner.stats.iter().map(|stats| stats.live_bytes).sum(),
                stable_since: inner.stats.iter().map(|stats| stats.stable_since).max().unwrap_or_default(),
            },
        }
    }

    /// Loads the parts of the node that a reader needs into the CPU cache. `Tree::push` skips this, since it usually
    /// copies the node anyway.
    fn prefetch(&self) {
        match self {
            Self::Leaf(leaf) => {
                leaf.keys.prefetch();
                prefetch(&leaf.newest, |version| version.since().0 as usize);
            }
            Self::Inner(inner) => {
                inner.lower_bounds.prefetch();
                prefetch(&inner.children, |child| Arc::as_ptr(child).addr());
            }
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.newest.is_empty(),
            Self::Inner(inner) => inner.children.is_empty(),
        }
    }

    fn is_small(&self) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.newest.len() < LEAF_SMALL,
            Self::Inner(inner) => inner.children.len() < INNER_SMALL,
        }
    }

    /// Checks whether `right` can be appended to `self` without exceeding the maximum node size.
    fn can_merge(&self, right: &Self) -> bool {
        match (self, right) {
            (Self::Leaf(left), Self::Leaf(right)) => left.newest.len() + right.newest.len() <= LEAF_KEYS,
            (Self::Inner(left), Self::Inner(right)) => {
                left.children.len() + right.children.len() <= INNER_CHILDREN
            }
            _ => false,
        }
    }
}

impl Inner {
    fn child_of(&self, key: &[u8]) -> usize {
        match self.lower_bounds.find_from(1, key) {
            Ok(child) => child,
            Err(after) => after - 1,
        }
    }

    /// Returns the child that `key` belongs in, for a write. Tries the last child first, because new keys often sort
    /// last.
    fn child_for(&self, key: &[u8]) -> usize {
        let last = self.children.len() - 1;
        if last > 0 && self.lower_bounds.get(last) <= key { last } else { self.child_of(key) }
    }

    fn insert(&mut self, at: usize, low: &[u8], child: Arc<Node>) {
        self.lower_bounds.insert(at, low);
        self.stats.insert(at, child.stats());
        self.children.insert(at, child);
    }

    fn remove(&mut self, at: usize) -> Arc<Node> {
        self.lower_bounds.remove(at);
        self.stats.remove(at);
        self.children.remove(at)
    }

    fn split_off(&mut self, at: usize) -> Self {
        Self {
            lower_bounds: self.lower_bounds.split_off(at),
            stats: self.stats.split_off(at),
            children: self.children.split_off(at),
        }
    }

    /// Merges the small child at `at` with a neighbour, if both fit into one node.
    fn merge(&mut self, at: usize) {
        let left = if at + 1 < self.children.len() { at } else { at.saturating_sub(1) };
        let Some(right) = self.children.get(left + 1) else {
            return;
        };
        if !self.children[left].can_merge(right) {
            return;
        }
        let low = self.lower_bounds.get(left + 1).to_vec();
        let right = self.remove(left + 1);
        match (Arc::make_mut(&mut self.children[left]), &*right) {
            (Node::Leaf(left), Node::Leaf(right)) => left.append(right),
            (Node::Inner(left), Node::Inner(right)) => {
                for (at, child) in right.children.iter().enumerate() {
                    let low = if at == 0 { &low } else { right.lower_bounds.get(at) };
                    left.insert(left.children.len(), low, child.clone());
                }
            }
            _ => unreachable!("the children of a node are all leaves or all inner nodes"),
        }
        self.stats[left] = self.children[left].stats();
    }
}

/// Replaces a root that was split with a new root above both halves.
fn add_level(root: &mut Arc<Node>, right: Split) {
    let mut inner = Inner::default();
    inner.insert(0, &[], root.clone());
    inner.insert(1, &right.low, right.node);
    *root = Arc::new(Node::Inner(inner));
}

/// Adds a version of `key`, built by `next` from the newest one, to the subtree at `node`. Copies shared nodes on the
/// path.
fn push_into(node: &mut Arc<Node>, key: &[u8], next: impl FnOnce(Option<Version>) -> Version) -> Pushed {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => {
            let found = leaf.keys.find(key);
            let before = found.ok().map(|slot| leaf.newest[slot]);
            let version = next(before);
            let is_live = |version: Version| i64::from(!version.is_tombstone());
            let live = is_live(version) - before.map_or(0, is_live);
            let bytes = |version: Version| version.location.length() as i64;
            let live_bytes = bytes(version) - before.map_or(0, bytes);
            let split = match found {
                Ok(slot) => {
                    leaf.replace(slot, version);
                    None
                }
                Err(slot) => {
                    leaf.insert(slot, key, version);
                    split_leaf(leaf, slot)
                }
            };
            Pushed { version, live, live_bytes, split }
        }
        Node::Inner(inner) => {
            let child = inner.child_for(key);
            let mut pushed = push_into(&mut inner.children[child], key, next);
            if let Some(right) = pushed.split.take() {
                inner.stats[child] = inner.children[child].stats();
                inner.insert(child + 1, &right.low, right.node);
                pushed.split = split_inner(inner);
            } else {
                let stats = &mut inner.stats[child];
                stats.live = stats.live.wrapping_add_signed(pushed.live);
                stats.live_bytes = stats.live_bytes.wrapping_add_signed(pushed.live_bytes);
                stats.stable_since = stats.stable_since.max(pushed.version.since());
            }
            pushed
        }
    }
}

/// Splits a leaf if it is too large. Keys often arrive in ascending order, or nearly so from many clients. After an
/// insertion near the end, the leaf is therefore split at that position, so that the left leaf stays full.
fn split_leaf(leaf: &mut Leaf, inserted: usize) -> Option<Split> {
    let length = leaf.newest.len();
    if length <= LEAF_KEYS {
        return None;
    }
    let at = if inserted >= length - length / 8 { inserted } else { length / 2 };
    let right = leaf.split_off(at);
    Some(Split { low: right.keys.get(0).to_vec(), node: Arc::new(Node::Leaf(right)) })
}

fn split_inner(inner: &mut Inner) -> Option<Split> {
    if inner.children.len() <= INNER_CHILDREN {
        return None;
    }
    let right = inner.split_off(INNER_CHILDREN / 2);
    Some(Split { low: right.lower_bounds.get(0).to_vec(), node: Arc::new(Node::Inner(right)) })
}

#[cfg(test)]
mod tests;
