//! The nodes of the v2 API (files and directories), and how they are stored as v3 keys. The file `/a/b` is the key
//! `/v2/keys/a/b`, and the directory `/a` is the key `/v2/keys/a/`.
//!
//! Every write maintains two invariants: the parent of each node exists, and no path is both a file and a directory.

use std::fmt;

use bytes::Bytes;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::error::{V2Error, V2Fault};
use crate::wire::KeyValue;

/// The prefix of all v2 nodes, both in URLs and in the store.
pub(super) const KEYS: &str = "/v2/keys";
/// The maximum depth of a path. A write creates all missing levels in one transaction, which is limited to 128
/// operations by default.
const MAX_DEPTH: usize = 60;
const MAX_PATH_BYTES: usize = 4096;

/// The normalized path of a node, such as `/a/b`. The root is the empty string.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct NodePath(String);

impl NodePath {
    pub fn parse(text: &str) -> Result<Self, V2Error> {
        let names = text.split('/').filter(|name| !name.is_empty());
        let path = Self(names.flat_map(|name| ["/", name]).collect());
        if !path.is_within_limits() {
            return Err(V2Fault::InvalidField
                .of(format!("a key can have at most {MAX_DEPTH} levels and {MAX_PATH_BYTES} bytes")));
        }
        Ok(path)
    }

    /// Parses a v3 key under `prefix` into a path and whether it is a directory. Returns `None` for a key that no v2
    /// request would write.
    pub fn of_key(prefix: &str, key: &[u8]) -> Option<(Self, bool)> {
        let text = std::str::from_utf8(key).ok()?.strip_prefix(prefix)?;
        let name = text.strip_suffix('/').unwrap_or(text);
        let is_normalized =
            name.as_bytes().strip_prefix(b"/")?.split(|byte| *byte == b'/').all(|name| !name.is_empty());
        let path = Self(name.to_owned());
        (is_normalized && path.is_within_limits()).then_some((path, name.len() < text.len()))
    }

    fn is_within_limits(&self) -> bool {
        self.depth() <= MAX_DEPTH && self.0.len() <= MAX_PATH_BYTES
    }

    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    pub fn depth(&self) -> usize {
        self.0.bytes().filter(|byte| *byte == b'/').count()
    }

    pub fn parent(&self) -> Self {
        Self(self.0.rsplit_once('/').unwrap_or_default().0.to_owned())
    }

    /// Returns the ancestors of this path from the top down, followed by the path itself. The root is omitted.
    pub fn levels(&self) -> impl Iterator<Item = Self> {
        let ends = self.0.match_indices('/').map(|(end, _)| end).chain([self.0.len()]);
        ends.skip(1).map(|end| self.prefix(end))
    }

    /// Returns the first `bytes` of this path, which must end with a whole name.
    pub fn prefix(&self, bytes: usize) -> Self {
        Self(self.0[..bytes].to_owned())
    }

    pub fn is_child_of(&self, directory: &Self) -> bool {
        self.0.rsplit_once('/').is_some_and(|(parent, _)| parent == directory.0)
    }

    pub fn is_below(&self, directory: &Self) -> bool {
        self.0.strip_prefix(&directory.0).is_some_and(|rest| rest.starts_with('/'))
    }

    /// Returns whether this path is below `directory` and not hidden from it. A path is hidden if any of its names
    /// below `directory` starts with `_`.
    pub fn is_visible_in(&self, directory: &Self) -> bool {
        self.is_below(directory) && !self.0[directory.0.len()..].contains("/_")
    }

    pub fn file_key(&self) -> Bytes {
        [KEYS, &self.0].concat().into_bytes().into()
    }

    pub fn dir_key(&self) -> Bytes {
        [KEYS, &self.0, "/"].concat().into_bytes().into()
    }

    pub fn key(&self, is_dir: bool) -> Bytes {
        if is_dir { self.dir_key() } else { self.file_key() }
    }

    /// Returns the key range, under `prefix`, of this directory and everything below it. In ASCII, the character after
    /// `/` is `0`.
    pub fn subtree(&self, prefix: &str) -> (Bytes, Bytes) {
        ["/", "0"].map(|last| Bytes::from([prefix, &self.0, last].concat())).into()
    }
}

impl fmt::Display for NodePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum NodeAction {
    Get,
    #[default]
    Set,
    Create,
    Update,
    CompareAndSwap,
    Delete,
    CompareAndDelete,
    Expire,
}

/// The contents of a node, which are stored as JSON in its v3 value.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredNode {
    /// The action that wrote the node, which is reported to waiting clients.
    pub action: NodeAction,
    pub value: String,
    /// The index at which the node was created, or `None` if this write created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<i64>,
    /// The expiry as Unix time in milliseconds. It is only for display, because a lease expires the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_millis: Option<i64>,
    /// Whether the write produces no event for waiting clients, as for a TTL refresh or an implicitly created parent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_silent: bool,
}

impl StoredNode {
    /// Decodes a v3 value. A value that is not a JSON node was written by a v3 client, and is shown unchanged as the
    /// node's value.
    pub fn of(value: &[u8]) -> Self {
        let plain = |_| Self { value: String::from_utf8_lossy(value).into_owned(), ..Self::default() };
        serde_json::from_slice(value).unwrap_or_else(plain)
    }

    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("a struct is valid JSON").into()
    }
}

/// A node as it appears in responses. `listing` adds the children of a directory.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TreeNode {
    #[serde(skip_serializing_if = "NodePath::is_root")]
    pub key: NodePath,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    pub ttl: i64,
    #[serde(skip_serializing_if = "is_zero")]
    pub modified_index: i64,
    #[serde(skip_serializing_if = "is_zero")]
    pub created_index: i64,
}

/// Formats a time as RFC 3339. As in Go, the fraction has no trailing zeros. Returns `None` for a time before 1970, or
/// one whose year does not fit in four digits.
fn rfc_3339(unix_millis: i64) -> Option<String> {
    Timestamp::from_millisecond(unix_millis).ok().filter(|_| unix_millis >= 0).map(|time| time.to_string())
}

impl TreeNode {
    pub fn new(key: NodePath, dir: bool, stored: StoredNode, index: i64) -> Self {
        let millis_left = stored.expires_millis.map_or(0, |at| at.saturating_sub(now_millis()).max(0));
        Self {
            key,
            value: (!dir).then_some(stored.value),
            dir,
            expiration: stored.expires_millis.and_then(rfc_3339),
            ttl: millis_left.saturating_add(999) / 1000,
            modified_index: index,
            created_index: stored.created.unwrap_or(index),
        }
    }

    pub fn of(pair: &KeyValue) -> Option<Self> {
        let (key, dir) = NodePath::of_key(KEYS, &pair.key)?;
        Some(Self::new(key, dir, StoredNode::of(&pair.value), pair.mod_revision))
    }

    /// Returns the v2 action to report for this node's deletion if the deleting transaction did not record one:
    /// `expire` if the node has a TTL, and `delete` otherwise.
    pub fn default_deletion_action(&self) -> NodeAction {
        if self.expiration.is_some() { NodeAction::Expire } else { NodeAction::Delete }
    }
}

/// The response to a v2 key request, or an event for a waiting client.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NodeEvent {
    pub action: NodeAction,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<TreeNode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_node: Option<TreeNode>,
    #[serde(skip)]
    pub index: i64,
}

impl NodeEvent {
    pub fn deletion(action: NodeAction, old: TreeNode, index: i64) -> Self {
        let TreeNode { dir, created_index, .. } = old;
        let node = TreeNode {
            key: old.key.clone(),
            dir,
            created_index,
            modified_index: index,
            ..TreeNode::default()
        };
        Self { action, node: Some(node), prev_node: Some(old), index }
    }

    pub fn is_creation(&self) -> bool {
        matches!(self.action, NodeAction::Create | NodeAction::Set) && self.prev_node.is_none()
    }

    pub fn line(&self) -> Bytes {
        super::line(self)
    }
}

pub(super) fn now_millis() -> i64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}
