//! Cancels the watchers whose user may no longer read their keys.
//!
//! `apply` publishes a change of users or roles before any later write, and the hub looks for such a change before it
//! collects events. A watcher therefore never receives a write that follows the loss of its permission. The check uses
//! the user's name instead of a token, because a watch outlives its token.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::super::watcher::{StreamId, StreamState, WatcherId};
use super::super::{HubResponse, QueuedResponse, WatchCreate};
use super::Hub;
use crate::state::auth::{Access, Identity};
use crate::state::mvcc::KeyRange;

impl Hub {
    /// Checks all watchers if users or roles have changed since the last call.
    pub(super) fn enforce_permissions(&mut self) {
        let users = self.auth.now();
        if Arc::ptr_eq(&users, &self.checked_users) {
            return;
        }
        self.checked_users = users;
        for stream in self.streams.keys().copied().collect::<Vec<_>>() {
            let Some(state) = self.streams.get(&stream) else { continue };
            let denied = self.denied(state, state.watchers.iter());
            self.cancel_denied(stream, denied);
        }
    }

    /// Creates a watcher for `user`, and responds to the request.
    pub(super) fn create_for(
        &mut self,
        stream: StreamId,
        user: String,
        create: &WatchCreate,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        self.enforce_permissions();
        let response = self.create(stream, create);
        let mut denied = Vec::new();
        if let (HubResponse::Created { id, .. }, Some(state)) = (&response, self.streams.get_mut(&stream)) {
            state.user = Some(user);
            // The permission may have been revoked while the request was queued.
            let state = &self.streams[&stream];
            denied = self.denied(state, state.watchers.get_key_value(id).into_iter());
        }
        self.push(stream, QueuedResponse::new(response, permit));
        self.cancel_denied(stream, denied);
    }

    /// Returns the watch IDs of those `watchers` whose keys the stream's user may not read.
    fn denied<'a>(
        &self,
        stream: &StreamState,
        watchers: impl Iterator<Item = (&'a i64, &'a WatcherId)>,
    ) -> Vec<i64> {
        let users = &self.checked_users;
        let Some(user) = stream.user.as_ref().filter(|_| users.is_enabled()) else { return Vec::new() };
        let identity = Identity { user: user.clone(), revision: users.revision() };
        let (single_key, unbounded) = (Bytes::new(), Bytes::from_static(&[0]));
        let is_denied = |slot: WatcherId| {
            let watcher = self.watchers[slot.0].as_ref().expect("the id is that of a live watcher");
            let (key, range_end) = match &watcher.range {
                KeyRange::One(key) => (key, &single_key),
                KeyRange::Span(from, to) => (from, to.as_ref().unwrap_or(&unbounded)),
            };
            users.check(&identity, key, range_end, Access::Read).is_err()
        };
        watchers.filter(|(_, slot)| is_denied(**slot)).map(|(id, _)| *id).collect()
    }

    /// Cancels the watchers with these watch IDs. The stream's other watchers stay, because a client that has to resume
    /// a quiet watcher may find its revision compacted. A client that has not logged in is told to reconnect instead,
    /// because it may well have credentials, and clients treat a cancellation as final.
    fn cancel_denied(&mut self, stream: StreamId, denied: Vec<i64>) {
        let is_anonymous = self.streams.get(&stream).is_some_and(|state| state.user.as_deref() == Some(""));
        if is_anonymous && !denied.is_empty() {
            self.push(stream, QueuedResponse::new(HubResponse::LoginRequired, None));
        }
        for id in denied {
            if self.remove(stream, id) && !is_anonymous {
                let response = HubResponse::Denied { id, revision: self.reader.revision() };
                self.push(stream, QueuedResponse::new(response, None));
            }
        }
    }
}
