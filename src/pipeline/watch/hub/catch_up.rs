//! Watchers that are behind. They read the store in slices. Watchers near the same revision share a slice.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use super::super::collected::Grouping;
use super::super::index::WatcherIndex;
use super::super::watcher::WatcherId;
use super::super::{HubResponse, QueuedResponse};
use super::Hub;
use crate::base::ids::Revision;
use crate::state::mvcc;

impl Hub {
    /// Reads one slice for the watchers that are furthest behind and have room for events.
    ///
    /// # Errors
    /// A disk error.
    pub fn catch_up(&mut self) -> Result<(), mvcc::Error> {
        let limits = self.options.limits;
        let can_read = self.behind.iter().filter(|(_, id)| self.has_room(*id));
        let group: Vec<_> = can_read.take(limits.watchers_per_slice).copied().collect();
        let Some((from, _)) = group.first().copied() else {
            return Ok(());
        };
        let mut changes = Vec::new();
        let mut bytes = 0;
        let wants_previous = group.iter().any(|(_, id)| self.watcher_mut(*id).wants.previous);
        let snapshot = self.reader.snapshot();
        let read = snapshot.changes(from, self.revision, &mut |change| {
            bytes += change.pair.as_bytes().len();
            if wants_previous && !change.created {
                bytes += snapshot.previous_length(&change.key, change.at.main);
            }
            changes.push(change);
            let enough = changes.len() >= limits.changes_per_slice || bytes >= limits.bytes_per_slice;
            if enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let through = match read {
            Ok(through) => through,
            Err(mvcc::Error::Compacted) => {
                self.cancel_compacted(&group);
                return Ok(());
            }
            Err(fault) => return Err(fault),
        };
        let mut index = WatcherIndex::default();
        for (_, id) in &group {
            index.insert(&self.watcher_mut(*id).range.clone(), *id);
        }
        let fed = self.collect_events(&mut index, &changes)?;
        let refused = self.send_collected_events(fed, Grouping::BySize(self.revision));
        for (next, id) in group {
            let undelivered = refused.contains(&id).then(|| self.watcher_mut(id).first);
            self.advance(id, next, undelivered.unwrap_or(Revision(through.0 + 1)));
        }
        Ok(())
    }

    fn advance(&mut self, id: WatcherId, from: Revision, to: Revision) {
        let to = to.max(from);
        let revision = self.revision;
        self.behind.remove(&(from, id));
        let watcher = self.watcher_mut(id);
        watcher.next = to;
        if to <= revision {
            self.behind.insert((to, id));
            return;
        }
        watcher.in_sync = true;
        let range = watcher.range.clone();
        self.index.insert(&range, id);
        self.stats.slow_watchers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Ends the watchers of the group whose next revision was compacted.
    fn cancel_compacted(&mut self, group: &[(Revision, WatcherId)]) {
        let compacted = self.reader.compacted();
        for (_, slot) in group.iter().filter(|(next, _)| *next < compacted) {
            // The watcher is gone if an earlier response has found its client disconnected.
            let Some(watcher) = &self.watchers[slot.0] else {
                continue;
            };
            let (stream, id) = (watcher.stream, watcher.id);
            self.remove(stream, id);
            if let Some(owner) = self.streams.get_mut(&stream) {
                owner.ended(id);
            }
            self.push(
                stream,
                QueuedResponse { answer: HubResponse::Compacted { id, compacted }, _permit: None },
            );
        }
    }
}
