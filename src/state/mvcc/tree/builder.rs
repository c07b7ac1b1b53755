//! Builds the index at startup. For a large store, a second thread inserts versions while the first keeps reading.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::super::history::Version;
use super::Tree;

/// The number of versions inserted before a second thread is started. A smaller index does not justify one.
const INLINE_VERSIONS: usize = if cfg!(test) { 50 } else { 1 << 16 };
const BATCH_BYTES: usize = if cfg!(test) { 100 } else { 256 << 10 };
const QUEUED_BATCHES: usize = 16;

#[derive(Default)]
pub struct TreeBuilder {
    /// The index built before the second inserting thread started. That thread continues on a clone of this tree.
    tree: Tree,
    count: usize,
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
        let Some((batches, _)) = &self.thread else {
            self.tree.push(key, |_| version);
            self.count += 1;
            if self.count == INLINE_VERSIONS {
                self.start_thread();
            }
            return;
        };
        self.batch.keys.extend_from_slice(key);
        self.batch.versions.push((self.batch.keys.len(), version));
        if self.batch.keys.len() + size_of_val(&*self.batch.versions) >= BATCH_BYTES {
            batches.send(std::mem::take(&mut self.batch)).expect("the thread of the index is running");
        }
    }

    pub fn finish(self) -> Tree {
        let Some((batches, thread)) = self.thread else {
            return self.tree;
        };
        drop(batches);
        let mut tree = thread.join().expect("the thread of the index has not panicked");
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
        for (end, version) in self.versions {
            tree.push(&self.keys[std::mem::replace(&mut start, end)..end], |_| version);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{FullRevision, Revision};

    #[test]
    fn the_thread_builds_the_same_index() {
        let contents = |tree: &Tree| -> Vec<(Vec<u8>, Vec<Version>)> {
            tree.range(&[], None)
                .map(|entry| (entry.key().to_vec(), entry.history().versions().collect()))
                .collect()
        };
        for count in [0, 49, 50, 51, 1000] {
            let (mut builder, mut plain) = (TreeBuilder::default(), Tree::default());
            for main in 1..=count {
                let key = format!("key-{}", main * 7 % 90);
                let version = Version::put(FullRevision::new(main, 0), 10, Revision(1), main);
                builder.push(key.as_bytes(), version);
                plain.push(key.as_bytes(), |_| version);
            }
            assert_eq!(builder.thread.is_some(), count >= 50);
            assert_eq!(contents(&builder.finish()), contents(&plain), "{count} versions");
        }
    }
}
