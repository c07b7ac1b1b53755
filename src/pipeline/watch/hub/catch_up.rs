//! Serves watchers that are behind. They read the store in *slices* of bounded size, and watchers at nearby revisions
//! share a slice.
//!
//! Every second slice serves the watcher that is least behind, preferably on a light stream (one with few unread
//! events). A watcher with a short lag therefore does not wait for those that replay hours of history. The other slices
//! serve the streams in round-robin order, so that none starves.
//!
//! A slice normally scans all changes. If its watchers have few keys and few changes, it selects those changes in the
//! key index instead, and can then cover any number of revisions.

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
use crate::state::mvcc::{self, Change, KeyRange};

/// A slice may examine this many keys in the index for each change that it may scan.
const KEYS_PER_CHANGE: usize = 16;
/// A slice may select only one change in the index for this many that it may scan, because each may need its own block.
const CHANGES_PER_SELECTED: usize = 4;
/// Each slice multiplies a watcher's `first_changes` by this factor.
const SLICE_GROWTH: u16 = 4;

/// The result of one store read for watchers that are behind.
struct Slice {
    /// The watchers, each with its next revision, for which `changes` lacks nothing up to `through`.
    group: Vec<(Revision, WatcherId)>,
    changes: Vec<Change>,
    through: Revision,
}

impl Hub {
    /// Reads one slice of changes from the store, and delivers it to watchers that are behind and whose streams have
    /// capacity.
    ///
    /// # Errors
    /// A disk error.
    pub fn catch_up(&mut self) -> Result<(), mvcc::Error> {
        self.enforce_permissions();
        let Some((from, stream)) = self.next_slice() else {
            return Ok(());
        };
        let Slice { group, changes, through } = match self.read_slice(from, stream) {
            Ok(slice) => slice,
            Err(mvcc::Error::Compacted) => {
                self.cancel_compacted(stream);
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        let mut index = WatcherIndex::default();
        let cohorts = self.cohorts(&group);
        for cohort in &cohorts {
            index.insert(&self.watcher_mut(cohort[0]).range, cohort[0]);
        }
        let (mut rest, grouping) = (changes.as_slice(), Grouping::BySize(self.revision));
        let mut round = self.collect_events(&mut index, &mut rest)?;
        for cohort in cohorts.iter().filter(|cohort| cohort.len() > 1) {
            self.share_events(&mut round, grouping, cohort[0], &cohort[1..]);
        }
        // Event collection may have hit its size limit before the end of the changes that were read. The remaining ones
        // are read again later.
        let end = rest.first().map_or(Revision(through.0 + 1), |next| next.at.main);
        let mut unsent = self.send_round(round, grouping, stream);
        unsent.sort_unstable();
        for &(next, id) in &group {
            // A watcher whose events could not be sent resumes at the first unsent event.
            let undelivered = unsent.binary_search(&id).is_ok().then(|| self.watcher_mut(id).first_unsent);
            self.advance(id, next, undelivered.unwrap_or(end));
        }
        group.into_iter().for_each(|(_, id)| self.cancel_after_first_events(id));
        Ok(())
    }

    /// Cancels a watcher with `first_changes` that has received events and is still behind. Otherwise, raises its limit.
    fn cancel_after_first_events(&mut self, slot: WatcherId) {
        // The watcher is already removed if an earlier cancellation found its client disconnected.
        let Some(Some(watcher)) = self.watchers.get_mut(slot.0) else { return };
        let Some(changes) = watcher.options.first_changes else { return };
        watcher.options.first_changes = Some(changes.saturating_mul(SLICE_GROWTH));
        if watcher.got_events && !watcher.in_sync {
            let (stream, id, revision) = (watcher.stream, watcher.id, Revision(watcher.next.0 - 1));
            self.remove(stream, id);
            self.push(stream, QueuedResponse::new(HubResponse::Canceled { id, revision }, None));
        }
    }

    /// Reads the slice that starts at `from`, for the watchers of `stream` and for others that can share it. The store
    /// may be ahead of the hub, so the slice stops at the hub's revision: later changes arrive in batches.
    fn read_slice(&mut self, from: Revision, stream: StreamId) -> Result<Slice, mvcc::Error> {
        let (mut limits, mut changes, mut bytes) = (self.options.limits, Vec::new(), 0);
        let after = |revisions: usize| Revision(from.0.saturating_add_unsigned(revisions as u64));
        // These watchers could share a scan, so if one of them needs the scan, the index saves nothing.
        let nearby = self.ready_watchers(stream, from..=after(limits.changes_per_slice));
        let watchers = nearby.iter().map(|(_, id)| self.watcher(*id));
        let wanted =
            watchers.clone().map(|watcher| watcher.options.first_changes.map_or(usize::MAX, usize::from));
        limits.changes_per_slice = wanted.fold(1, usize::max).min(limits.changes_per_slice);
        let mut collect = |change: Change| {
            bytes += change.pair.as_bytes().len();
            changes.push(change);
            let enough = changes.len() >= limits.changes_per_slice || bytes >= limits.bytes_per_slice;
            if enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let snapshot = self.reader.snapshot();
        if watchers.clone().all(|watcher| watcher.scans_until <= from) {
            let keys = limits.changes_per_slice * KEYS_PER_CHANGE;
            let max_changes = limits.changes_per_slice.div_ceil(CHANGES_PER_SELECTED);
            let ranges = watchers.map(|watcher| &watcher.range);
            if let Some(selected) = snapshot.select_changes(ranges, from..=self.revision, keys, max_changes) {
                let through = selected.read(&mut collect)?;
                return Ok(Slice { group: nearby, changes, through });
            }
            // Scan one revision for each key that the attempt may have examined, so that failed attempts cost little.
            nearby.iter().for_each(|(_, id)| self.watcher_mut(*id).scans_until = after(keys));
        }
        let through = snapshot.changes(from, self.revision, &mut collect)?;
        // A scan that reaches the hub's revision also serves lagging watchers that need a later revision, and puts them
        // back in sync.
        let last = if through < self.revision { through } else { Revision(i64::MAX) };
        Ok(Slice { group: self.ready_watchers(stream, from..=last), changes, through })
    }

    /// Chooses the next store read, and returns its first revision and the stream that it serves. Alternates between
    /// round-robin over the streams and the watcher that is least behind.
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

    /// Returns up to `watchers_per_slice` watchers that are behind, whose next revision is in `revisions`, and whose
    /// stream has capacity. Watchers of the stream `first` come first.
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

    /// Splits `group` into cohorts: watchers with the same range, filters and next revision, which need identical
    /// events. Only the first watcher of each cohort collects the events.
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

    /// Advances a watcher that is behind, so that it next needs revision `to`. If `to` is beyond the hub's revision,
    /// the watcher is in sync again.
    fn advance(&mut self, id: WatcherId, from: Revision, to: Revision) {
        // Never move backwards: the watcher may start after the last revision that was delivered.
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

    /// Cancels watchers whose next revision has been compacted, starting with those of the stream `first`.
    fn cancel_compacted(&mut self, first: StreamId) {
        let compacted = self.reader.compacted();
        for (_, slot) in self.ready_watchers(first, Revision(0)..=Revision(compacted.0 - 1)) {
            // The watcher is already removed if an earlier iteration found its client disconnected and closed the
            // stream.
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
