//! Reads and writes etcd's v2 store: a JSON tree of keys that is the data of etcd's raft snapshots and `.snap` files.
//! Up to 3.5, etcd takes the members and the cluster version from this tree, not from its database.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cluster::{member_from_json, parse_id};
use super::{DirectoryError, Error};
use crate::base::ids::LogPosition;
use crate::state::members::Membership;
use crate::storage::disk::{fsync_parent, private_file};
use crate::wire::etcd_raft::{ConfState, EtcdSnapshot, SnapshotMetadata};

/// The top-level v2 directories for cluster metadata and for clients' keys.
const CLUSTER: &str = "0";
const KEYS: &str = "1";

/// etcd's `snappb.Snapshot`: the content of a `.snap` file.
#[derive(Clone, PartialEq, prost::Message)]
struct SnapFile {
    #[prost(uint32, required, tag = "1")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "PascalCase")]
struct Node {
    path: String,
    value: String,
    /// The children of a directory, or `None` if the node is a key.
    children: Option<BTreeMap<String, Node>>,
}

/// The v2 store of a `.snap` file.
#[derive(Deserialize)]
pub(super) struct V2Store {
    #[serde(rename = "Root")]
    root: Node,
}

/// Builds the data of an etcd raft snapshot: a v2 store with the members and the etcd cluster version from `members`.
pub(crate) fn v2_store(members: &Membership) -> Bytes {
    let mut root = Node { path: "/".to_owned(), ..Node::default() };
    root.child(KEYS).children = Some(BTreeMap::new());
    let cluster = root.child(CLUSTER);
    for member in members.list() {
        let member_node = cluster.child("members").child(&format!("{:x}", member.id));
        let raft = json!({ "peerURLs": member.peer_ur_ls, "isLearner": member.is_learner });
        member_node.child("raftAttributes").value = raft.to_string();
        if !member.name.is_empty() {
            let attributes = json!({ "name": member.name, "clientURLs": member.client_ur_ls });
            member_node.child("attributes").value = attributes.to_string();
        }
    }
    for id in members.removed() {
        cluster.child("removed_members").child(&format!("{:x}", id.0));
    }
    if let Some(version) = members.mixed() {
        cluster.child("version").value = version.to_owned();
    }
    json!({ "Root": root, "CurrentVersion": 2 }).to_string().into()
}

/// Builds the raft snapshot metadata for the given position and members.
pub(crate) fn snapshot_metadata(position: LogPosition, members: &Membership) -> SnapshotMetadata {
    let conf_state =
        ConfState { voters: members.voters(), learners: members.learners(), ..ConfState::default() };
    SnapshotMetadata { conf_state, index: position.index.0, term: position.term.0 }
}

/// Writes a `.snap` file for the given position and members into `dir`. The file is durable when this returns.
pub(super) fn write_snap_file(dir: &Path, position: LogPosition, members: &Membership) -> Result<(), Error> {
    let snapshot = EtcdSnapshot { data: v2_store(members), metadata: snapshot_metadata(position, members) };
    let data = snapshot.encode_to_vec();
    let content = SnapFile { checksum: crc32c::crc32c(&data), data: data.into() };
    let path = snap_path(dir, position);
    let write = || {
        let mut file = private_file().create_new(true).open(&path)?;
        file.write_all(&content.encode_to_vec())?;
        file.sync_all()?;
        fsync_parent(&path)
    };
    write().map_err(|source| Error::io(&path, source))
}

/// Reads the members and the cluster version from the data of an etcd raft snapshot. Returns `None` if the data is
/// invalid.
pub(crate) fn members_in_v2_store(data: &[u8]) -> Option<Membership> {
    serde_json::from_slice::<V2Store>(data).ok()?.members()
}

pub(super) fn snap_path(dir: &Path, position: LogPosition) -> PathBuf {
    dir.join(format!("{:016x}-{:016x}.snap", position.term.0, position.index.0))
}

impl V2Store {
    /// Reads the v2 store from a `.snap` file. Returns `None` if the snapshot has no data.
    pub fn read(path: &Path) -> Result<Option<Self>, DirectoryError> {
        let damaged = |error: &dyn std::fmt::Display| DirectoryError::damaged(path, error.to_string());
        let bytes = Bytes::from(fs::read(path).map_err(|source| Error::io(path, source))?);
        let SnapFile { checksum, data } = SnapFile::decode(bytes).map_err(|error| damaged(&error))?;
        if data.is_empty() || checksum != crc32c::crc32c(&data) {
            return Err(damaged(&"its checksum is wrong"));
        }
        let EtcdSnapshot { data, .. } = EtcdSnapshot::decode(data).map_err(|error| damaged(&error))?;
        let store = (!data.is_empty()).then(|| serde_json::from_slice(&data));
        store.transpose().map_err(|error| damaged(&error))
    }

    /// Returns the members and the cluster version in this v2 store, or `None` if a member is invalid.
    pub fn members(&self) -> Option<Membership> {
        let below = |name| self.root.get(CLUSTER).and_then(|cluster| cluster.get(name));
        let children = |name| below(name).into_iter().flat_map(Node::children);
        let member = |(id, member_node): (&String, &Node)| {
            let mut fields =
                serde_json::Map::from_iter([("id".to_owned(), parse_id(id.as_bytes())?.0.into())]);
            for (_, attributes) in member_node.children() {
                fields.append(&mut serde_json::from_str(&attributes.value).ok()?);
            }
            member_from_json(&Value::Object(fields))
        };
        let members = children("members").map(member).collect::<Option<_>>()?;
        let removed =
            children("removed_members").map(|(id, _)| parse_id(id.as_bytes())).collect::<Option<_>>()?;
        let version = below("version").map(|version| version.value.clone());
        Some(Membership::new(members).with_removed(removed).with_mixed(version))
    }

    /// Returns the paths and values that clients have written with the v2 API, including v2 users.
    pub fn user_keys(&self) -> Vec<(&str, &str)> {
        let outside = self.root.children().filter(|(name, _)| *name != CLUSTER);
        let (mut keys, mut unvisited) = (Vec::new(), outside.map(|(_, node)| node).collect::<Vec<_>>());
        while let Some(node) = unvisited.pop() {
            match &node.children {
                Some(children) => unvisited.extend(children.values().rev()),
                None => keys.push((node.path.as_str(), node.value.as_str())),
            }
        }
        keys
    }
}

impl Node {
    fn get(&self, name: &str) -> Option<&Self> {
        self.children.as_ref()?.get(name)
    }

    fn children(&self) -> impl Iterator<Item = (&String, &Self)> {
        self.children.iter().flatten()
    }

    /// Returns the child with this name, creating it if necessary. This node becomes a directory.
    fn child(&mut self, name: &str) -> &mut Self {
        let path = format!("{}/{name}", self.path.trim_end_matches('/'));
        self.children
            .get_or_insert_default()
            .entry(name.to_owned())
            .or_insert(Self { path, ..Self::default() })
    }
}

#[cfg(test)]
mod golden_tests;
