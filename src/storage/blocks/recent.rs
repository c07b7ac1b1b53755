//! The last blocks that were read for the previous pairs of watchers. Keys are often changed again in the order of
//! their last change, so the next few reads need the same block, and later ones do not. In the cache, such blocks would
//! take all its memory for minutes.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::super::{Error, StoredChange};
use super::Blocks;
use super::block::Block;
use super::cache::IndexedBlock;
use super::rows::BlockLocation;
use crate::base::ids::FullRevision;

/// Each kind of object in Kubernetes has its own delay between changes, and needs one of them.
const MAX_BLOCKS: usize = 32;
/// The cleaner may have moved a large pair into a block.
const MAX_BLOCK_BYTES: usize = 64 << 10;

/// The most recently used block is first. Only blocks in files are kept, because they never change. The lock is held
/// for one search.
#[derive(Default)]
pub(super) struct RecentBlocks(Mutex<VecDeque<(IndexedBlock, Block)>>);

impl RecentBlocks {
    fn take(&self, found: IndexedBlock) -> Option<Block> {
        let mut blocks = self.0.lock();
        let position = blocks.iter().position(|(known, _)| *known == found)?;
        blocks.remove(position).map(|(_, block)| block)
    }

    fn put(&self, found: IndexedBlock, block: Block) {
        if block.len_bytes() > MAX_BLOCK_BYTES {
            return;
        }
        let mut blocks = self.0.lock();
        blocks.truncate(MAX_BLOCKS - 1);
        blocks.push_front((found, block));
    }
}

impl Blocks {
    /// See `Store::read_once`. All but the usual case is left to `read`.
    pub fn read_once(&self, at: FullRevision) -> Result<Option<StoredChange>, Error> {
        let Some((found @ (_, BlockLocation::File(..)), None)) = self.find_cached(at) else {
            return self.read(at);
        };
        let block = match self.recent.take(found) {
            Some(block) => Some(block),
            None => self.load(found, |_| true)?,
        };
        let Some((position, block)) = block.and_then(|block| Some((block.find(at)?, block))) else {
            return self.read(at);
        };
        let entry = block.entry(position);
        self.recent.put(found, block);
        self.load_change(entry)
    }
}
