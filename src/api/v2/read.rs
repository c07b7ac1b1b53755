//! Looks up v2 nodes and serves GET requests. Both read a snapshot of this member's key space directly, so the KV service
//! checks no permissions for them.

use std::sync::Arc;

use bytes::Bytes;

use super::V2Api;
use super::access::{NodePermissions, V2User};
use super::error::{V2Error, V2Fault};
use super::listing::Listing;
use super::node::{KEYS, NodeAction, NodeEvent, NodePath, StoredNode, TreeNode};
use super::request::NodeGet;
use crate::base::budget::{Lane, Permit, SMALL_BYTES};
use crate::base::{long_work, memory};
use crate::client_error::{ClientError, standby_diverged};
use crate::state::mvcc::{self, Snapshot};
use crate::wire::usage::Traffic;

/// The maximum size of a directory listing, which is held in memory as a whole.
const MAX_LISTING_BYTES: usize = 256 << 20;
/// A read reserves this many times the size of its nodes. That covers their pairs, the decoded nodes and the JSON text.
const COPIES: usize = 3;

/// A GET request that is being served.
struct Reading {
    path: NodePath,
    permissions: NodePermissions,
    is_recursive: bool,
    permit: Permit,
    /// Whether the attempts run on a blocking thread, which a long listing requires.
    is_long: bool,
}

/// The result of one attempt to serve a GET request.
enum ReadAttempt {
    /// The body of the response, and the index at which it was read.
    Done(Bytes, i64),
    /// The request must wait for this many bytes of memory.
    NeedsMemory(usize),
    NeedsBlockingThread,
}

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
    /// Returns the newest snapshot of this member. Fails if users or roles have changed since `user` logged in, and on
    /// a standby (a permanent learner) whose data differs from the voters'.
    pub(super) fn snapshot(&self, user: &V2User) -> Result<Snapshot, V2Error> {
        if self.kv.consensus.progress().standby.has_diverged() {
            return Err(standby_diverged().into());
        }
        let snapshot = self.kv.reader.snapshot();
        self.check_login(user)?;
        Ok(snapshot)
    }

    /// Looks up a path at `revision`, or at the latest revision if that is 0. Also returns the latest revision.
    pub(super) fn look_up(
        &self,
        user: &V2User,
        path: &NodePath,
        revision: i64,
    ) -> Result<(Lookup, i64), V2Error> {
        let read = |snapshot: &Snapshot| Ok((walk_to(snapshot, path, revision)?, snapshot.revision().0));
        Ok(self.kv.reader.read(self.snapshot(user)?, read)?)
    }

    /// Returns the body of the response to a GET request, and the index at which it was read.
    pub(super) async fn get(
        self: &Arc<Self>,
        user: &V2User,
        path: &NodePath,
        NodeGet { is_recursive, needs_quorum }: NodeGet,
    ) -> Result<(Bytes, i64), V2Error> {
        let (permissions, permit) = (user.may_read(path)?, user.account.permit(Lane::Responses));
        if needs_quorum {
            self.barrier().await?;
        }
        let reading = Reading { path: path.clone(), permissions, is_recursive, permit, is_long: false };
        let result = self.finish_reading(user, reading).await;
        let read_bytes = result.as_ref().map_or(0, |(line, _)| line.len() as i64);
        self.kv.metrics.ranges.inc();
        self.kv.metrics.load().count(
            &path.dir_key(),
            None,
            &Traffic { reads: 1, read_bytes, ..Traffic::default() },
        );
        result
    }

    /// Repeats a read until it has the memory and the thread that it needs. Each attempt takes a new snapshot, so a
    /// waiting request retains no old version of the index.
    async fn finish_reading(
        self: &Arc<Self>,
        user: &V2User,
        mut reading: Reading,
    ) -> Result<(Bytes, i64), V2Error> {
        loop {
            let attempt;
            if reading.is_long {
                let (api, user) = (self.clone(), user.clone());
                let read =
                    move || (api.snapshot(&user).and_then(|snapshot| reading.attempt(&snapshot)), reading);
                (attempt, reading) = long_work::read(read).await?;
            } else {
                attempt = reading.attempt(&self.snapshot(user)?);
            }
            match attempt {
                Ok(ReadAttempt::Done(line, index)) => return Ok((line, index)),
                Ok(ReadAttempt::NeedsMemory(bytes)) => reading.permit.resize(bytes).await?,
                Ok(ReadAttempt::NeedsBlockingThread) => reading.is_long = true,
                // A compaction has removed a pair of the snapshot, so read a newer one.
                Err(error) if error.is(ClientError::Compacted) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl Reading {
    fn attempt(&mut self, snapshot: &Snapshot) -> Result<ReadAttempt, V2Error> {
        let (index, file_bytes) = (snapshot.revision().0, file_bytes(snapshot, &self.path));
        if !self.try_reserve(file_bytes) {
            return Ok(ReadAttempt::NeedsMemory(COPIES * file_bytes));
        }
        let node = walk_to(snapshot, &self.path, 0)?.node(index)?;
        self.permissions.check(node.dir)?;
        if !node.dir {
            let event = NodeEvent { action: NodeAction::Get, node: Some(node), prev_node: None, index };
            return Ok(ReadAttempt::Done(event.line(), index));
        }
        let listing = Listing::new(snapshot, &self.path, self.is_recursive);
        if !self.is_long && !listing.is_short() {
            return Ok(ReadAttempt::NeedsBlockingThread);
        }
        let (bytes, max_bytes) = (listing.bytes(), memory::part(16, MAX_LISTING_BYTES));
        if bytes > max_bytes {
            return Err(V2Fault::InvalidField.of(format!("the listing is larger than {max_bytes} bytes")));
        }
        if !self.try_reserve(bytes) {
            // The directory may grow during the wait, so wait for more than it needs now.
            return Ok(ReadAttempt::NeedsMemory(COPIES * max_bytes.min(2 * bytes)));
        }
        Ok(ReadAttempt::Done(listing.line(node)?, index))
    }

    /// Reserves the memory to read nodes of `bytes` without waiting, and returns whether that succeeded.
    fn try_reserve(&mut self, bytes: usize) -> bool {
        bytes <= SMALL_BYTES || self.permit.try_resize(COPIES * bytes)
    }
}

/// Returns the size of the file at `path` from the index, or 0 if there is none.
pub(super) fn file_bytes(snapshot: &Snapshot, path: &NodePath) -> usize {
    snapshot.pair_bytes(&path.file_key()).unwrap_or(0)
}

/// Walks from the root to `path` in the index, and reads only the pair of the node itself.
fn walk_to(snapshot: &Snapshot, path: &NodePath, revision: i64) -> Result<Lookup, mvcc::Error> {
    let (dir_key, mut reached) = (path.dir_key(), None);
    // The file key and the directory key of each level are prefixes of `dir_key`. They end before and after a slash.
    let slashes = (KEYS.len() + 1..dir_key.len()).filter(|position| dir_key[*position] == b'/');
    for slash in slashes {
        let level = || path.prefix(slash - KEYS.len());
        reached = match snapshot.locate(&dir_key[..=slash], revision)? {
            Some(directory) => Some((directory, true)),
            None => match snapshot.locate(&dir_key[..slash], revision)? {
                Some(file) if slash + 1 == dir_key.len() => Some((file, false)),
                Some(_) => return Ok(Lookup::BelowFile(level())),
                None => return Ok(Lookup::Missing(level())),
            },
        };
    }
    let Some((pair, is_dir)) = reached else {
        return Ok(Lookup::Found(TreeNode { dir: true, ..TreeNode::default() }));
    };
    let pair = snapshot.load([pair])?.remove(0);
    Ok(Lookup::Found(TreeNode::new(path.clone(), is_dir, StoredNode::of(&pair.value), pair.mod_revision)))
}
