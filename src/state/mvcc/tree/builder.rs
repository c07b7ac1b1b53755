//! Builds the index at startup. Versions are inserted in sorted batches, so that neighbouring keys share one descent of
//! the tree. For a large store, a second thread inserts the batches while the first keeps reading.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::super::history::Version;
use super::leaf::Leaf;
use super::{Inner, Node, Split, Tree, add_level, split_inner, split_leaf};

/// Larger batches save CPU if keys were written in random order, but raise the peak memory of a startup.
const BATCH_BYTES: usize = if cfg!(test) { 4 << 10 } else { 256 << 10 };
const QUEUED_BATCHES: usize = 2;

type KeyVersion<'a> = (&'a [u8], Version);

#[derive(Default)]
pub struct TreeBuilder {
    /// The batches that were inserted because the second thread could not start. If it starts later, it continues on a
    /// clone of this tree.
    tree: Tree,
    batch: VersionBatch,
    thread: Option<(SyncSender<VersionBatch>, JoinHandle<Tree>)>,
}

#[derive(Default)]
struct VersionBatch {
    keys: Vec<u8>,
    /// The versions to insert, each with the end offset of its key in `keys`.
    versions: Vec<(usize, Version)>,
}

impl TreeBuilder {
    /// Adds the next version of a key.
    pub fn push(&mut self, key: &[u8], version: Version) {
        self.batch.keys.extend_from_slice(key);
        self.batch.versions.push((self.batch.keys.len(), version));
        if self.batch.keys.len() + size_of_val(&*self.batch.versions) < BATCH_BYTES {
            return;
        }
        if self.thread.is_none() {
            self.start_thread();
        }
        let batch = std::mem::take(&mut self.batch);
        match &self.thread {
            Some((batches, _)) => batches.send(batch).expect("the thread of the index is running"),
            None => batch.add_to(&mut self.tree),
        }
    }

    pub fn finish(self) -> Tree {
        let mut tree = self.thread.map_or(self.tree, |(batches, thread)| {
            drop(batches);
            thread.join().expect("the thread of the index has not panicked")
        });
        self.batch.add_to(&mut tree);
        tree
    }

    fn start_thread(&mut self) {
        let (mut tree, (batches, receiver)) =
            (self.tree.clone(), sync_channel::<VersionBatch>(QUEUED_BATCHES));
        let insert = move || {
            receiver.iter().for_each(|batch| batch.add_to(&mut tree));
            tree
        };
        match std::thread::Builder::new().name("index".to_owned()).spawn(insert) {
            Ok(thread) => self.thread = Some((batches, thread)),
            Err(error) => tracing::debug!(%error, "cannot start a second thread for the index"),
        }
    }
}

impl VersionBatch {
    fn add_to(self, tree: &mut Tree) {
        let mut start = 0;
        let with_key = |(end, version)| (&self.keys[std::mem::replace(&mut start, end)..end], version);
        let mut versions: Vec<KeyVersion<'_>> = self.versions.into_iter().map(with_key).collect();
        // The sort must be stable, to keep each key's versions in revision order.
        versions.sort_by_key(|(key, _)| *key);
        let mut rest = versions.as_slice();
        while !rest.is_empty() {
            let root = tree.root.get_or_insert_with(|| Arc::new(Node::Leaf(Leaf::default())));
            if let Some(right) = push_sorted(root, &mut rest) {
                add_level(root, right);
            }
        }
    }
}

/// Moves versions from the start of `rest` into the subtree at `node`, until none is left or the node splits. They must
/// be sorted by key, and belong in this subtree.
fn push_sorted(node: &mut Arc<Node>, rest: &mut &[KeyVersion<'_>]) -> Option<Split> {
    node.prefetch();
    let (node, mut split) = (Arc::make_mut(node), None);
    while split.is_none() && !rest.is_empty() {
        split = match node {
            Node::Leaf(leaf) => push_into_leaf(leaf, rest),
            Node::Inner(inner) => push_into_child(inner, rest),
        };
    }
    split
}

fn push_into_leaf(leaf: &mut Leaf, rest: &mut &[KeyVersion<'_>]) -> Option<Split> {
    let (key, version) = *rest.split_off_first()?;
    match leaf.keys.find(key) {
        Ok(slot) => {
            leaf.replace(slot, version);
            None
        }
        Err(slot) => {
            leaf.insert(slot, key, version);
            split_leaf(leaf, slot)
        }
    }
}

/// Moves the versions that belong in the same child as the first one into that child, until the child splits.
fn push_into_child(inner: &mut Inner, rest: &mut &[KeyVersion<'_>]) -> Option<Split> {
    let child = inner.child_for(rest.first()?.0);
    let count = match child + 1 < inner.children.len() {
        true => rest.partition_point(|(key, _)| *key < inner.lower_bounds.get(child + 1)),
        false => rest.len(),
    };
    let mut for_child = &rest[..count];
    let split = push_sorted(&mut inner.children[child], &mut for_child);
    *rest = &rest[count - for_child.len()..];
    inner.stats[child] = inner.children[child].stats();
    let right = split?;
    inner.insert(child + 1, &right.low, right.node);
    split_inner(inner)
}
