//! Lists a v2 directory. The nodes are selected and ordered in the index alone. Their pairs are then read page by page,
//! and written as JSON without building a tree.

use std::cmp::Ordering;

use bytes::Bytes;

use super::node::{KEYS, NodePath, TreeNode};
use super::txn::after;
use crate::base::yielding::{self, YieldCounter};
use crate::state::mvcc::{self, IndexedPair, Snapshot};

/// The size that a listed node counts as in addition to its pair. It covers the node's field names, indexes and expiry
/// in the response.
const NODE_BYTES: usize = 100;
/// The maximum size of the nodes that are read at once, unless a single node is larger.
const MAX_PAGE_BYTES: usize = 256 << 10;
/// The maximum number of keys that a short listing examines. All of its pairs may have to be read from disk.
const MAX_SHORT_KEYS: usize = 32;

/// The visible nodes below a directory, at the revision of a snapshot.
pub(super) struct Listing<'a> {
    snapshot: &'a Snapshot,
    dir_key: Bytes,
    end: Bytes,
    is_recursive: bool,
}

/// A listed node: its v3 key without the key of the listed directory, and its pair.
type Row<'a> = (&'a [u8], IndexedPair);

impl<'a> Listing<'a> {
    pub fn new(snapshot: &'a Snapshot, path: &NodePath, is_recursive: bool) -> Self {
        let (dir_key, end) = path.subtree(KEYS);
        Self { snapshot, dir_key, end, is_recursive }
    }

    /// Returns whether the listing is quick enough for a thread that serves other clients.
    pub fn is_short(&self) -> bool {
        self.walk().nth(MAX_SHORT_KEYS).is_none() && self.bytes() <= MAX_PAGE_BYTES
    }

    /// Returns the size of the listed nodes, without reading them.
    pub fn bytes(&self) -> usize {
        self.walk().flatten().map(|row| row_bytes(&row)).sum()
    }

    /// Returns the response that lists `directory`.
    pub fn line(&self, directory: TreeNode) -> Result<Bytes, mvcc::Error> {
        let mut rows: Vec<_> = self.walk().flatten().collect();
        rows.sort_unstable_by(|(left, _), (right, _)| tree_order(left, right));
        let mut text = ListingText::new(directory, rows.iter().map(row_bytes).sum());
        let mut rest = rows.as_slice();
        while !rest.is_empty() {
            let mut bytes = 0;
            let overflow = rest.iter().position(|row| {
                bytes += row_bytes(row);
                bytes > MAX_PAGE_BYTES
            });
            let (page, later) = rest.split_at(overflow.unwrap_or(rest.len()).max(1));
            let pairs = self.snapshot.load(page.iter().map(|(_, pair)| *pair))?;
            pairs.iter().filter_map(TreeNode::of).for_each(|node| text.push(node));
            rest = later;
            if !rest.is_empty() {
                yielding::yield_cpu();
            }
        }
        Ok(text.finish())
    }

    /// Yields an item for each key that the listing examines, which is `None` for a key that is not listed. A
    /// subdirectory whose contents are not listed costs one seek, however many keys it holds.
    fn walk(&self) -> impl Iterator<Item = Option<Row<'_>>> {
        let (mut keys, steps) =
            (self.snapshot.index(&after(&self.dir_key), &self.end), YieldCounter::new(true));
        std::iter::from_fn(move || {
            steps.step();
            let (key, pair) = keys.next()?;
            let relative = &key[self.dir_key.len()..];
            let Some(unlisted) = self.unlisted_prefix(relative) else {
                return Some(pair.map(|pair| (relative, pair)));
            };
            if let Some(name) = unlisted.strip_suffix(b"/") {
                // In ASCII, the character after `/` is `0`.
                keys = self.snapshot.index(&[&self.dir_key[..], name, b"0"].concat(), &self.end);
            }
            Some(None)
        })
    }

    /// Returns the part of a relative key that keeps it out of the listing: up to its first hidden name, or up to the
    /// subdirectory that contains it if the listing is not recursive.
    fn unlisted_prefix<'k>(&self, relative: &'k [u8]) -> Option<&'k [u8]> {
        let mut end = 0;
        for name in relative.split_inclusive(|byte| *byte == b'/') {
            if end > 0 && !self.is_recursive {
                return Some(&relative[..end]);
            }
            end += name.len();
            if name.starts_with(b"_") {
                return Some(&relative[..end]);
            }
        }
        None
    }
}

fn row_bytes((_, pair): &Row<'_>) -> usize {
    NODE_BYTES + pair.bytes()
}

/// Orders keys so that siblings are sorted by name, and each directory is followed by its contents. In the order of the
/// index, the file `a-b` would precede the directory `a/`.
fn tree_order(left: &[u8], right: &[u8]) -> Ordering {
    match left.iter().zip(right).find(|(left, right)| left != right) {
        Some((b'/', _)) => Ordering::Less,
        Some((_, b'/')) => Ordering::Greater,
        Some((left, right)) => left.cmp(right),
        None => left.len().cmp(&right.len()),
    }
}

/// The response to a listing, while its nodes are being added.
pub(super) struct ListingText {
    text: Vec<u8>,
    /// The directories whose JSON objects have not been closed yet, beginning with the listed one.
    open: Vec<OpenDirectory>,
}

struct OpenDirectory {
    path: NodePath,
    has_children: bool,
    /// The index fields, which follow the children.
    indexes: [(&'static str, i64); 2],
}

impl ListingText {
    /// Starts the response for `directory`, with room for `bytes` of children.
    pub fn new(directory: TreeNode, bytes: usize) -> Self {
        let mut listing = Self { text: Vec::with_capacity(bytes + 2 * NODE_BYTES), open: Vec::new() };
        listing.text.extend_from_slice(br#"{"action":"get","node":"#);
        listing.open_directory(directory);
        listing
    }

    /// Adds a node below the listed directory. Each directory must be followed directly by its contents. A node is
    /// dropped if a v3 client has deleted its parent.
    pub fn push(&mut self, node: TreeNode) {
        while let Some(directory) = self.open.pop_if(|directory| !node.key.is_below(&directory.path)) {
            self.close_directory(&directory);
        }
        let Some(parent) = self.open.last_mut().filter(|parent| node.key.is_child_of(&parent.path)) else {
            return;
        };
        let separator = if parent.has_children { "," } else { r#","nodes":["# };
        parent.has_children = true;
        self.text.extend_from_slice(separator.as_bytes());
        if node.dir { self.open_directory(node) } else { self.write(&node) }
    }

    pub fn finish(mut self) -> Bytes {
        while let Some(directory) = self.open.pop() {
            self.close_directory(&directory);
        }
        self.text.extend_from_slice(b"}\n");
        self.text.into()
    }

    /// Writes the fields that precede a directory's children. An index of 0 is omitted from a node's JSON, so these are
    /// the JSON of the node without its indexes, up to the closing brace.
    fn open_directory(&mut self, node: TreeNode) {
        let indexes = [("modifiedIndex", node.modified_index), ("createdIndex", node.created_index)];
        let head = TreeNode { modified_index: 0, created_index: 0, ..node };
        self.write(&head);
        self.text.pop();
        self.open.push(OpenDirectory { path: head.key, has_children: false, indexes });
    }

    fn close_directory(&mut self, directory: &OpenDirectory) {
        if directory.has_children {
            self.text.push(b']');
        }
        for (name, index) in directory.indexes.iter().filter(|(_, index)| *index != 0) {
            self.text.push(b',');
            self.write(name);
            self.text.push(b':');
            self.write(index);
        }
        self.text.push(b'}');
    }

    fn write(&mut self, value: &impl serde::Serialize) {
        serde_json::to_writer(&mut self.text, value).expect("answers have only text as keys");
    }
}
