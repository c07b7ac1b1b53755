//! Watchers that are behind. They read the store in slices, and watchers near the same revision share a slice.
//!
//! Every second slice is for the watcher that is closest to the present, preferably on a light stream. So a watcher
//! that has missed a moment does not wait for those that read hours of history. The streams take turns for the other
//! slices, so that none starves.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::{ControlFlow, RangeInclusive};
use std::sync::atomic::Ordering;

use super::super::collected::Grouping;
use super::super::index::WatcherIndex;
use super::super::watcher::{StreamId, Watcher, WatcherId};
use super::super::{HubResponse, QueuedResponse};
use super::Hub;
use crate::base::ids::Revision;
use crate::state::mvcc::{self, KeyRange};

impl Hub {
    /// Reads one slice for watchers that are behind and have room for events.
    ///
    /// # Errors
    /// A disk error.
    pub fn catch_up(&mut self) -> Result<(), mvcc::Error> {
        let Some((from, stream)) = self.next_slice() else {
            return Ok(());
        };
        let (limits, mut changes, mut bytes) = (self.options.limits, Vec::new(), 0);
        // The store may be ahead of the hub. The slice ends at the hub's revision, because batches bring the rest.
        let read = self.reader.snapshot().changes(from, self.revision, &mut |change| {
            bytes += change.pair.as_bytes().len();
            changes.push(change);
            let enough = changes.len() >= limits.changes_per_slice || bytes >= limits.bytes_per_slice;
            if enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let through = match read {
            Ok(through) => through,
            Err(mvcc::Error::Compacted) => {
                self.cancel_compacted(stream);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        // A slice that reaches the present also brings watchers of future revisions in sync.
        let last = if through < self.revision { through } else { Revision(i64::MAX) };
        let (group, mut index) = (self.ready_watchers(stream, from..=last), WatcherIndex::default());
        let cohorts = self.cohorts(&group);
        for cohort in &cohorts {
            index.insert(&self.watcher_mut(cohort[0]).range, cohort[0]);
        }
        let (mut rest, grouping) = (changes.as_slice(), Grouping::BySize(self.revision));
        let mut round = self.collect_events(&mut index, &mut rest)?;
        for cohort in cohorts.iter().filter(|cohort| cohort.len() > 1) {
            self.share_events(&mut round, grouping, cohort[0], &cohort[1..]);
        }
        // The round may have filled up before the end of the slice. The rest is read again later.
        let end = rest.first().map_or(Revision(through.0 + 1), |next| next.at.main);
        let mut unsent = self.send_round(round, grouping, stream);
        unsent.sort_unstable();
        for (next, id) in group {
            // A watcher whose events were not sent continues with the first of them.
            let undelivered = unsent.binary_search(&id).is_ok().then(|| self.watcher_mut(id).first_unsent);
            self.advance(id, next, undelivered.unwrap_or(end));
        }
        Ok(())
    }

    /// The first revision of the next slice, and the stream for which it is read.
    fn next_slice(&mut self) -> Option<(Revision, StreamId)> {
        let (use_round_robin, last) = self.last_slices;
        let round_robin = self
            .lagging_streams
            .range((Excluded(last), Unbounded))
            .chain(self.lagging_streams.range(..=last));
        let mut ready =
            round_robin.map(|id| (*id, &self.streams[id])).filter(|(_, stream)| stream.can_catch_up());
        let (from, stream) = match use_round_robin {
            true => ready.find_map(|(id, stream)| Some((stream.behind.first()?.0, id)))?,
            false => {
                ready
                    .filter_map(|(id, stream)| Some((stream.is_light, (stream.behind.last()?.0, id))))
                    .max()?
                    .1
            }
        };
        self.last_slices = (!use_round_robin, if use_round_robin { stream } else { last });
        Some((from, stream))
    }

    /// Watchers with room whose next revision is in a range, beginning with those of one stream.
    fn ready_watchers(
        &self,
        first: StreamId,
        revisions: RangeInclusive<Revision>,
    ) -> Vec<(Revision, WatcherId)> {
        let streams = self.lagging_streams.range(first..).chain(self.lagging_streams.range(..first));
        let bounds = (*revisions.start(), WatcherId(0))..=(*revisions.end(), WatcherId(usize::MAX));
        let ready = streams.map(|id| &self.streams[id]).filter(|stream| stream.can_catch_up());
        let watchers = ready.flat_map(|stream| stream.behind.range(bounds.clone()));
        watchers.take(self.options.limits.watchers_per_slice).copied().collect()
    }

    /// Splits a group into the watchers that want the same events. Only the first of each collects them.
    fn cohorts(&self, group: &[(Revision, WatcherId)]) -> Vec<Vec<WatcherId>> {
        let mut cohorts: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (_, id) in group {
            let Some(Watcher { range, options: wants, next, .. }) = self.watchers[id.0].as_deref() else {
                continue;
            };
            let range = match range {
                KeyRange::One(key) => (key, None),
                KeyRange::Span(from, to) => (from, Some(to)),
            };
            cohorts
                .entry((range, next, [wants.no_put, wants.no_delete, wants.previous]))
                .or_default()
                .push(*id);
        }
        cohorts.into_values().collect()
    }

    /// Moves a watcher that is behind to its next revision. Beyond the hub's revision, it is in sync again.
    fn advance(&mut self, id: WatcherId, from: Revision, to: Revision) {
        // A watcher may start after the point where the round has ended.
        let to = to.max(from);
        let (revision, stream) = (self.revision, self.watcher_mut(id).stream);
        self.set_behind(stream, (from, id), false);
        let watcher = self.watcher_mut(id);
        watcher.next = to;
        if to <= revision {
            return self.set_behind(stream, (to, id), true);
        }
        watcher.in_sync = true;
        let range = watcher.range.clone();
        self.index.insert(&range, id);
        self.stats.slow_watchers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Ends watchers whose next revision was compacted, beginning with those of one stream.
    fn cancel_compacted(&mut self, first: StreamId) {
        let compacted = self.reader.compacted();
        for (_, slot) in self.ready_watchers(first, Revision(0)..=Revision(compacted.0 - 1)) {
            // The watcher is gone if an earlier response has found its client disconnected.
            let Some(Some(watcher)) = self.watchers.get(slot.0) else {
                continue;
            };
            let (stream, id) = (watcher.stream, watcher.id);
            self.remove(stream, id);
            if let Some(stream_state) = self.streams.get_mut(&stream) {
                stream_state.record_compacted(id);
            }
            self.push(stream, QueuedResponse::new(HubResponse::Compacted { id, compacted }, None));
        }
    }
}
