//! Removes the versions that a compaction drops from the index, one leaf at a time.

use std::sync::Arc;

use super::super::history::Compacted;
use super::leaf::Leaf;
use super::{Node, Tree};
use crate::base::ids::Revision;

impl Tree {
    /// Applies a compaction at `revision` to the leaf that holds `from`. Returns the start key of the next leaf that
    /// may need compacting, or `None` at the end.
    pub fn compact_leaf(&mut self, from: &[u8], revision: Revision) -> Option<Vec<u8>> {
        let (leaf, next) = leaf_to_compact(self.root.as_deref()?, from);
        let changes = leaf.compaction(revision);
        // An unchanged leaf stays shared with older views of the index.
        if changes.is_empty() {
            return next;
        }
        let mut root = self.root.take()?;
        apply_compaction(&mut root, from, &changes);
        while let Node::Inner(inner) = &*root
            && inner.children.len() == 1
        {
            root = inner.children[0].clone();
        }
        self.root = (!root.is_empty()).then_some(root);
        next
    }
}

/// Returns the leaf that holds `from`, and the start key of the next leaf that may need compacting.
fn leaf_to_compact<'a>(mut node: &'a Node, from: &[u8]) -> (&'a Leaf, Option<Vec<u8>>) {
    let mut next = None;
    loop {
        let inner = match node {
            Node::Inner(inner) => inner,
            Node::Leaf(leaf) => return (leaf, next.map(<[u8]>::to_vec)),
        };
        let at = inner.child_of(from);
        // Skip leaves without old versions or tombstones, which are the majority in a large store.
        let is_clean =
            |child: &usize| matches!(&*inner.children[*child], Node::Leaf(leaf) if !leaf.has_history());
        if let Some(following) = (at + 1..inner.children.len()).find(|child| !is_clean(child)) {
            next = Some(inner.lower_bounds.get(following));
        }
        node = &inner.children[at];
    }
}

/// Applies `changes` to the leaf that holds `from`. Copies shared nodes on the path.
fn apply_compaction(node: &mut Arc<Node>, from: &[u8], changes: &[(usize, Compacted)]) {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => leaf.apply_compaction(changes),
        Node::Inner(inner) => {
            let at = inner.child_of(from);
            apply_compaction(&mut inner.children[at], from, changes);
            inner.stats[at] = inner.children[at].stats();
            if inner.children[at].is_empty() {
                inner.remove(at);
            } else if inner.children[at].is_small() {
                inner.merge(at);
            }
        }
    }
}
