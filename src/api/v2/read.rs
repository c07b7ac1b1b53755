//! Looks up v2 nodes and lists directories.

use std::iter::Peekable;

use super::V2Api;
use super::access::V2User;
use super::error::{V2Error, V2Fault};
use super::node::{KEYS, NodeAction, NodeEvent, NodePath, TreeNode};
use super::request::NodeGet;
use super::txn::{after, key_at, range};
use crate::base::budget::{Permit, SMALL_BYTES};
use crate::base::memory;
use crate::client_error::ClientError;
use crate::wire::etcdserverpb as pb;

const PAGE_KEYS: i64 = 256;
/// The maximum size of a directory listing, which is held in memory as a whole.
const MAX_LISTING_BYTES: usize = 256 << 20;
/// The maximum size of a page of a listing, unless it has only one key.
const MAX_PAGE_BYTES: usize = 1 << 20;
/// A read reserves this many times the size of its nodes. That covers the nodes and their JSON text, whose buffer grows
/// by doubling.
const COPIES: usize = 3;

/// The result of walking from the root to a path.
pub(super) enum Lookup {
    Found(TreeNode),
    /// The path does not exist. Holds its topmost missing level.
    Missing(NodePath),
    /// An ancestor of the path is a file instead of a directory. Holds that file's path.
    BelowFile(NodePath),
}

impl Lookup {
    pub fn node(self, index: i64) -> Result<TreeNode, V2Error> {
        match self {
            Self::Found(node) => Ok(node),
            Self::Missing(level) => Err(V2Fault::KeyNotFound.at(index, level)),
            Self::BelowFile(file) => Err(V2Fault::NotDirectory.at(index, file)),
        }
    }
}

impl V2Api {
    /// Looks up a path at `revision`, or at the latest revision if that is 0. Also returns the latest revision.
    pub(super) async fn look_up(
        &self,
        user: &V2User,
        path: &NodePath,
        revision: i64,
    ) -> Result<(Lookup, i64), V2Error> {
        let keys: Vec<_> = path
            .levels()
            .flat_map(|level| [level.dir_key(), level.file_key()])
            .map(|key| key_at(key, revision))
            .collect();
        let read = self.read(user, keys).await?;
        let mut nodes = read.pairs.iter().filter_map(TreeNode::of);
        let mut reached = TreeNode { dir: true, ..TreeNode::default() };
        for level in path.levels() {
            if !reached.dir {
                return Ok((Lookup::BelowFile(reached.key), read.index));
            }
            match nodes.find(|node| node.key == level) {
                Some(node) => reached = node,
                None => return Ok((Lookup::Missing(level), read.index)),
            }
        }
        Ok((Lookup::Found(reached), read.index))
    }

    /// Returns the size of the file at `path` from the index, or 0 if there is none.
    pub(super) fn file_bytes(&self, path: &NodePath) -> usize {
        self.kv.reader.snapshot().pair_bytes(&path.file_key()).unwrap_or(0)
    }

    pub(super) async fn get(
        &self,
        user: &V2User,
        path: &NodePath,
        get: NodeGet,
        permit: &mut Permit,
    ) -> Result<NodeEvent, V2Error> {
        let permissions = user.may_read(path)?;
        if get.needs_quorum {
            self.barrier().await?;
        }
        loop {
            let bytes = self.file_bytes(path);
            if bytes > SMALL_BYTES {
                permit.resize(COPIES * bytes).await?;
            }
            let (found, index) = self.look_up(user, path, 0).await?;
            let mut node = found.node(index)?;
            permissions.check(node.dir)?;
            if node.dir {
                match self.list(user, path, (get, index), permit).await {
                    Err(error) if error.is(ClientError::Compacted) => continue,
                    listed => attach_children(&mut node, &mut listed?.into_iter().peekable()),
                }
            }
            return Ok(NodeEvent { action: NodeAction::Get, node: Some(node), prev_node: None, index });
        }
    }

    /// Returns the visible nodes below a directory, in the order of their v3 keys.
    async fn list(
        &self,
        user: &V2User,
        path: &NodePath,
        (get, revision): (NodeGet, i64),
        permit: &mut Permit,
    ) -> Result<Vec<TreeNode>, V2Error> {
        let (dir_key, end) = path.subtree(KEYS);
        let (mut from, mut nodes, mut bytes) = (after(&dir_key), Vec::new(), 0);
        let max_bytes = memory::part(16, MAX_LISTING_BYTES);
        let is_listed = |node: &TreeNode| {
            node.key.is_visible_in(path) && (get.is_recursive || node.key.depth() == path.depth() + 1)
        };
        loop {
            let (page, page_bytes) = self.page(pb::RangeRequest { revision, ..range((from, end.clone())) });
            let needed = COPIES * max_bytes.min(bytes + page_bytes);
            if needed > permit.bytes().max(SMALL_BYTES) && !permit.try_resize(needed) {
                // A waiting permit covers nothing, so free the nodes, and start over with room to grow.
                (from, nodes, bytes) = (after(&dir_key), Vec::new(), 0);
                permit.resize((2 * needed).min(COPIES * max_bytes)).await?;
                continue;
            }
            let (limit, page) = (page.limit as usize, self.read(user, [page]).await?);
            for pair in &page.pairs {
                if let Some(node) = TreeNode::of(pair).filter(is_listed) {
                    bytes += size_of::<TreeNode>() + pair.key.len() + pair.value.len();
                    nodes.push(node);
                }
            }
            if bytes > max_bytes {
                return Err(V2Fault::InvalidField.of(format!("the listing is larger than {max_bytes} bytes")));
            }
            let Some(last) = page.pairs.get(limit - 1) else { return Ok(nodes) };
            from = match last.key[dir_key.len()..].iter().position(|byte| *byte == b'/') {
                // The page ended inside a subdirectory. The listing is not recursive, so skip the rest of that
                // subdirectory.
                Some(slash) if !get.is_recursive => {
                    [&last.key[..dir_key.len() + slash], b"0"].concat().into()
                }
                _ => after(&last.key),
            };
            drop(page);
            tokio::task::yield_now().await;
        }
    }

    /// Limits a range to the keys of one page, and returns it with the size of its pairs.
    fn page(&self, range: pb::RangeRequest) -> (pb::RangeRequest, usize) {
        let (snapshot, mut page) =
            (self.kv.reader.snapshot(), pb::RangeRequest { limit: PAGE_KEYS, ..range });
        loop {
            let bytes = snapshot.range_bytes(&page);
            if bytes <= MAX_PAGE_BYTES || page.limit == 1 {
                return (page, bytes);
            }
            page.limit /= 2;
        }
    }
}

/// Builds the tree below `directory` from a flat list of nodes in key order. A node is dropped if a v3 client has
/// deleted its parent.
fn attach_children(directory: &mut TreeNode, rest: &mut Peekable<std::vec::IntoIter<TreeNode>>) {
    while let Some(mut node) = rest.next_if(|node| node.key.is_below(&directory.key)) {
        if node.dir {
            attach_children(&mut node, rest);
        }
        if node.key.depth() == directory.key.depth() + 1 {
            directory.nodes.push(node);
        }
    }
    directory.nodes.sort_by(|one, other| one.key.cmp(&other.key));
}
