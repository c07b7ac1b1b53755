//! In-order keys: the nodes that POST creates, whose names the server generates. The names must increase in the order
//! of the commits, and each node needs its own revision, because a waiting client gets one event per revision.
//!
//! Every POST also writes the key `SEQUENCE`, and no name exceeds the revision that creates its node. A member proposes
//! its POSTs in *rounds*, without waiting between those of one round:
//!
//! | POST | name | comparison on `SEQUENCE` |
//! | --- | --- | --- |
//! | the first of a round | the next revision | its revision, and therefore every earlier name, is below this name |
//! | each further one | its predecessor's name plus one | its value is the predecessor's name |
//!
//! The comparisons alone guarantee the order. If a POST fails, or another member's POST is committed in between, the
//! rest of the round fails its comparisons and is retried.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::join;
use tokio::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use super::V2Api;
use super::access::V2User;
use super::error::V2Error;
use super::node::{NodeEvent, NodePath};
use super::read::Lookup;
use super::request::NodeChange;
use super::ttl::NodeTtl;
use super::txn::{has_value, modified_before, put};
use super::write::{Plan, plan};

/// A key that is written together with every in-order key. Its value is that key's name, or empty.
const SEQUENCE: &str = "/v2/sequence";

/// The current round of a member's POSTs. Its waiters are open requests, which the memory budget limits.
#[derive(Default)]
pub(super) struct PostRound {
    /// The last name of the round. A POST holds this lock from choosing its name until it is proposed, so that the
    /// proposals of all threads are in the order of their names.
    last_name: Mutex<Option<i64>>,
    /// Each unfinished POST of the round holds a read lock, so a write lock waits for the end of the round.
    unfinished: RwLock<()>,
    /// Set when the first POST of the round finishes. A round that kept accepting POSTs might never end, and the POSTs
    /// of other members would then fail their comparisons until they time out.
    is_closed: AtomicBool,
}

/// Marks a POST as unfinished. Dropping it closes the round.
struct UnfinishedPost<'a> {
    round: &'a PostRound,
    _guard: RwLockReadGuard<'a, ()>,
}

impl PostRound {
    /// Joins the current round, or waits for the next if it is closed. Returns the locked last name of the round.
    async fn join(&self) -> (MutexGuard<'_, Option<i64>>, UnfinishedPost<'_>) {
        let mut last_name = self.last_name.lock().await;
        if self.is_closed.load(Ordering::Acquire) {
            drop(self.unfinished.write().await);
            self.is_closed.store(false, Ordering::Release);
            *last_name = None;
        }
        (last_name, UnfinishedPost { round: self, _guard: self.unfinished.read().await })
    }
}

impl Drop for UnfinishedPost<'_> {
    fn drop(&mut self) {
        self.round.is_closed.store(true, Ordering::Release);
    }
}

impl V2Api {
    /// Makes one attempt to create an in-order key in `directory`. Returns `None` if it must be retried.
    pub(super) async fn post(
        &self,
        user: &V2User,
        directory: &NodePath,
        change: &NodeChange,
    ) -> Result<Option<NodeEvent>, V2Error> {
        let mut ttl = NodeTtl::default();
        if let Some(seconds) = change.ttl {
            // Grant the lease before joining the round, which would otherwise wait for the grant. Plan once before
            // that, so that a request that is refused creates no lease.
            self.plan_post(user, directory, change, &mut None)?;
            ttl = self.grant_ttl(user, seconds).await?;
        }
        let (mut last_name, _unfinished) = self.shared.posts.join().await;
        match self.plan_post(user, directory, change, &mut last_name) {
            // `join` polls the write once, which normally proposes it, and then releases the lock.
            Ok(Some((path, plan))) => {
                join(self.write(user, path, plan, ttl), async move { drop(last_name) }).await.0
            }
            unplanned => {
                self.revoke_unused_lease(user, ttl.lease);
                unplanned.map(|_| None)
            }
        }
    }

    /// Plans the POST that follows `last_name` in a round, and advances that name. Returns `None` if another writer has
    /// just taken the name.
    fn plan_post(
        &self,
        user: &V2User,
        directory: &NodePath,
        change: &NodeChange,
        last_name: &mut Option<i64>,
    ) -> Result<Option<(NodePath, Plan)>, V2Error> {
        let name = last_name.unwrap_or_else(|| self.kv.reader.revision().0) + 1;
        let path = NodePath::parse(&format!("{directory}/{name:020}"))?;
        let permissions = user.may_change(&path)?;
        let (found, index) = self.look_up(user, &path, 0)?;
        if let Lookup::Found(node) = &found {
            if index >= name {
                return Ok(None);
            }
            permissions.check(node.dir)?;
        }
        let mut plan = plan(&path, found, change, (permissions, index))?;
        let text = |name: i64| Bytes::from(name.to_string());
        plan.compares.push(match last_name.replace(name) {
            None => modified_before(SEQUENCE.into(), name),
            Some(predecessor) => has_value(SEQUENCE.into(), text(predecessor)),
        });
        plan.operations.push(put(SEQUENCE.into(), text(name), 0));
        Ok(Some((path, plan)))
    }
}
