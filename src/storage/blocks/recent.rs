//! A small cache of the blocks most recently read for watchers' `prev_kv`. Keys are often updated in the order of their
//! previous update, so the next few reads need the same block, and later reads do not. In the main cache, such blocks
//! would take up all its memory for minutes.

use std::collections::VecDeque;

use parking_lot::Mutex;

use super::super::{Error, StoredChange};
use super::Blocks;
use super::block::Block;
use super::cache::IndexedBlock;
use super::rows::BlockLocation;
use crate::base::ids::FullRevision;

/// Number of recent blocks kept. Each kind of Kubernetes object is updated at its own interval, and so needs its own
/// block.
const MAX_BLOCKS: usize = 32;
/// Larger blocks are not kept in the cache of recently read blocks. They occur when reclaiming file space has moved a
/// large key-value pair into a block.
const MAX_BLOCK_BYTES: usize = 64 << 10;

/// The blocks last used by `read_once`, most recent first. Only blocks in files are kept, because they never change.
/// The lock is held for one search.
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
    /// Implements `Store::read_once`. Uses the list of recent blocks if the change is in an uncached block in a file,
    /// and falls back to `read` in all other cases.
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
