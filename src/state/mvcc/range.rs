//! Executes a range request: selects the keys, sorts them and reads their pairs. Limit, filters, order and count use
//! only the index where possible, so that only the pairs in the response are read from the store.

mod leases;

use std::cell::Cell;

use bytes::Bytes;

use super::Error;
use super::history::{PairLocation, Version};
use super::read::Snapshot;
use super::source::Source;
use super::tree::Entry;
use crate::base::ids::Revision;
use crate::base::yielding::YieldCounter;
use crate::wire::etcdserverpb::RangeRequest;
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::wire::{EncodedKeyValue, KeyValue};

/// The keys that a request selects by `key` and `range_end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRange {
    One(Bytes),
    /// The keys from the first one up to, but excluding, the second. Without a second key, the range has no end.
    Span(Bytes, Option<Bytes>),
}

impl KeyRange {
    /// Interprets `range_end` as etcd does: empty selects one key, and a single zero byte means no end.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::One(key.clone()),
            [0] => Self::Span(key.clone(), None),
            _ => Self::Span(key.clone(), Some(range_end.clone())),
        }
    }
}

/// A range that may return more keys than this is counted first, so that its result is allocated only once.
const MANY_ROWS: usize = 4096;

/// Estimating the cost of a range stops after examining about this many keys.
const MAX_ESTIMATED_KEYS: usize = 1024;

/// Examining this many keys to count them takes no longer than returning one pair.
const EXAMINED_PER_PAIR: usize = 16;

/// The result of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    /// The current revision of the store, not the requested one.
    pub revision: Revision,
    /// The number of keys in the range at the requested revision, regardless of limit and filters.
    pub count: i64,
    pub more: bool,
    pub pairs: Vec<EncodedKeyValue>,
}

/// A key selected from the index, with its version at the requested revision.
type Row<'a> = (&'a [u8], Version);

impl Snapshot {
    /// # Errors
    /// `Compacted`, `FutureRevision`, a storage error.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResult, Error> {
        self.source().range(request)
    }

    /// Estimates how many keys a range reads, to decide which thread runs it. The estimate examines a limited number of
    /// keys, so it is cheap, but may be too low for long ranges.
    pub fn estimate(&self, request: &RangeRequest) -> u64 {
        self.source().estimate(request)
    }

    /// Returns a cursor that reads the range in chunks at one revision, in key order. If the sort target is not the
    /// key, all pairs are read immediately.
    ///
    /// # Errors
    /// `Compacted`, `FutureRevision`, a storage error.
    pub fn cursor(&self, request: RangeRequest) -> Result<RangeCursor, Error> {
        let source = self.source();
        let at = source.resolve(request.revision)?;
        let range = KeyRange::new(&request.key, &request.range_end);
        let count = source.count(&range, at);
        let remaining = match usize::try_from(request.limit) {
            Ok(limit @ 1..) => limit.min(count),
            _ => count,
        };
        let needs_sort = request.sort_target() != SortTarget::Key && !request.count_only;
        let sorted = if needs_sort { Some(source.range(&request)?.pairs.into_iter()) } else { None };
        let RangeRequest { key: next, keys_only, .. } = request;
        Ok(RangeCursor { snapshot: self.clone(), keys_only, range, at, next, sorted, remaining, count })
    }
}

/// Reads a range in chunks at a fixed revision. Created by `Snapshot::cursor`.
pub struct RangeCursor {
    snapshot: Snapshot,
    keys_only: bool,
    range: KeyRange,
    at: Revision,
    next: Bytes,
    /// The remaining pairs, already loaded and sorted, if the sort target is not the key.
    sorted: Option<std::vec::IntoIter<EncodedKeyValue>>,
    remaining: usize,
    count: usize,
}

impl RangeCursor {
    /// Returns at most `limit` more pairs, stopping once they reach `max_bytes`. Returns an empty list at the end.
    ///
    /// # Errors
    /// `Compacted` when a newer compaction removed a pair; a storage error.
    pub fn next(&mut self, limit: usize, max_bytes: usize) -> Result<Vec<EncodedKeyValue>, Error> {
        if let Some(sorted) = &mut self.sorted {
            let (mut pairs, mut bytes) = (Vec::new(), 0);
            while pairs.len() < limit
                && bytes < max_bytes
                && let Some(pair) = sorted.next()
            {
                bytes += pair.as_bytes().len();
                pairs.push(pair);
            }
            self.remaining -= pairs.len();
            return Ok(pairs);
        }
        let source = self.snapshot.source();
        let remaining_range = match &self.range {
            KeyRange::One(key) => KeyRange::One(key.clone()),
            KeyRange::Span(_, to) => KeyRange::Span(self.next.clone(), to.clone()),
        };
        let mut rows = source.rows(&remaining_range, self.at, limit.min(self.remaining));
        let size = |(key, version): &Row<'_>| match version.location.length() {
            // Allow 32 bytes for the revision and version fields.
            _ if self.keys_only => key.len() + 32,
            // The index has no length for a very large pair, so assume that it fills the whole chunk.
            0 => max_bytes,
            length => length,
        };
        let mut bytes: usize = 0;
        let fits = |row: &&Row<'_>| {
            let fits = bytes < max_bytes;
            bytes = bytes.saturating_add(size(row));
            fits
        };
        let fits = rows.iter().take_while(fits).count();
        rows.truncate(fits);
        let Some((last, _)) = rows.last() else { return Ok(Vec::new()) };
        self.next = [last, &[0][..]].concat().into();
        self.remaining -= rows.len();
        source.pairs(rows, self.keys_only)
    }

    pub fn is_done(&self) -> bool {
        self.remaining == 0
    }

    /// Returns the result of the whole range without its pairs, for the last message of a stream.
    pub fn summary(&self, request_limit: i64) -> RangeResult {
        let more = usize::try_from(request_limit).is_ok_and(|limit| limit > 0 && limit < self.count);
        let count = i64::try_from(self.count).unwrap_or(i64::MAX);
        RangeResult { revision: self.snapshot.revision(), count, more, pairs: Vec::new() }
    }
}

/// The result of a range, and the locations of the pairs that are not read yet.
pub(super) struct RangeSelection {
    pub result: RangeResult,
    pub locations: Vec<PairLocation>,
}

impl RangeSelection {
    /// Returns the size of all selected pairs, read or not, or `usize::MAX` if a pair's length is unknown.
    pub fn bytes(&self) -> usize {
        let read = self.result.pairs.iter().map(|pair| pair.as_bytes().len());
        let unread = self.locations.iter().map(|at| if at.has_length() { at.length() } else { usize::MAX });
        read.chain(unread).fold(0, usize::saturating_add)
    }
}

impl Source<'_> {
    /// Estimates how many keys a range reads. Examines a limited number of keys, so the result may be too low.
    pub fn estimate(&self, request: &RangeRequest) -> u64 {
        let KeyRange::Span(from, to) = KeyRange::new(&request.key, &request.range_end) else {
            return 1;
        };
        let wanted = match usize::try_from(request.limit) {
            // The range reads one extra key to determine `more`.
            Ok(limit @ 1..) if can_limit_walk(request) => limit + 1,
            _ => usize::MAX,
        };
        if wanted > MAX_ESTIMATED_KEYS {
            let live = self.view.tree.count_live(&from, to.as_deref()).min(wanted as u64);
            if live > MAX_ESTIMATED_KEYS as u64 {
                return live;
            }
        }
        // The range also visits deleted keys that no compaction has removed yet.
        let older = Some(request.revision).filter(|at| (1..self.view.revision.0).contains(at)).map(Revision);
        let visited =
            self.view.tree.range(&from, to.as_deref()).count_visited(wanted, older, MAX_ESTIMATED_KEYS);
        let examined = older.map_or(0, |at| {
            let at_most = MAX_ESTIMATED_KEYS * EXAMINED_PER_PAIR;
            self.view.tree.count_examined(&from, to.as_deref(), at, at_most)
        });
        (visited + examined / EXAMINED_PER_PAIR) as u64
    }

    pub fn range(&self, request: &RangeRequest) -> Result<RangeResult, Error> {
        self.load(self.find(request)?)
    }

    /// Completes a range result by reading the key-value pairs for which it has only locations so far.
    pub fn load(
        &self,
        RangeSelection { mut result, locations }: RangeSelection,
    ) -> Result<RangeResult, Error> {
        if !locations.is_empty() {
            result.pairs = self.encoded(&locations)?;
        }
        Ok(result)
    }

    /// Selects the keys of a range. Reads pairs from the store only to sort by value.
    pub fn find(&self, request: &RangeRequest) -> Result<RangeSelection, Error> {
        let at = self.resolve(request.revision)?;
        let range = KeyRange::new(&request.key, &request.range_end);
        let mut result = RangeResult { revision: self.view.revision, ..RangeResult::default() };
        if request.count_only {
            result.count = as_count(self.count(&range, at));
            return Ok(RangeSelection { result, locations: Vec::new() });
        }
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let fetch = if limit > 0 && can_limit_walk(request) { limit + 1 } else { usize::MAX };
        let count = |found| as_count(if found < fetch { found } else { self.count(&range, at) });
        if is_plain(request) {
            let mut locations = self.map_visible(&range, at, fetch, |_, version| version.location);
            result.count = count(locations.len());
            result.more = apply_limit(&mut locations, limit);
            return Ok(RangeSelection { result, locations });
        }
        let mut rows = self.rows(&range, at, fetch);
        result.count = count(rows.len());
        filter(&mut rows, request, &self.options.steps());
        self.sort(&mut rows, request)?;
        result.more = apply_limit(&mut rows, limit);
        let mut locations = Vec::new();
        match (request.keys_only, request.sort_target()) {
            // A `keys_only` range sorted by value had to read its pairs, so as in etcd, the result includes their
            // leases.
            (true, SortTarget::Value) => result.pairs = self.without_values(&rows)?,
            (true, _) => result.pairs = self.pairs(rows, true)?,
            (false, _) => locations = self.locations(rows),
        }
        Ok(RangeSelection { result, locations })
    }

    /// Returns the number of keys in the range that exist at `at`.
    pub fn count(&self, range: &KeyRange, at: Revision) -> usize {
        match range {
            KeyRange::One(_) => self.rows(range, at, 1).len(),
            KeyRange::Span(from, to) => {
                let count = self.view.tree.count(from, to.as_deref(), at, &self.options.steps());
                usize::try_from(count).unwrap_or(usize::MAX)
            }
        }
    }

    /// Returns the size of the pairs that sorting this range by value reads, or 0 if the revision is unavailable.
    pub fn sorted_bytes(&self, request: &RangeRequest) -> usize {
        let Ok(at) = self.resolve(request.revision) else { return 0 };
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0 && can_limit_walk(request));
        let (range, bytes) = (KeyRange::new(&request.key, &request.range_end), Cell::new(0));
        let add = |_, version: Version| bytes.set(bytes.get() + version.location.length());
        self.map_visible(&range, at, limit.map_or(usize::MAX, |limit| limit.saturating_add(1)), add);
        bytes.get()
    }

    /// Returns the first `limit` keys in the range that exist at `at`, in order.
    pub fn rows<'a>(&'a self, range: &'a KeyRange, at: Revision, limit: usize) -> Vec<Row<'a>> {
        self.map_visible(range, at, limit, |entry, version| (entry.key(), version))
    }

    /// Calls `convert` for the first `limit` keys that exist at `at`, and returns the results.
    fn map_visible<'a, T>(
        &'a self,
        range: &'a KeyRange,
        at: Revision,
        limit: usize,
        convert: impl Fn(Entry<'a>, Version) -> T,
    ) -> Vec<T> {
        let visible = |entry: Entry<'a>| {
            let version = entry.history().at(at)?;
            (!version.is_tombstone()).then(|| convert(entry, version))
        };
        match range {
            KeyRange::One(key) => {
                self.view.tree.entry(key).and_then(visible).into_iter().take(limit).collect()
            }
            KeyRange::Span(from, to) => {
                let mut rows = Vec::new();
                if limit > MANY_ROWS {
                    // Reserve the capacity up front, because a growing vector needs up to three times its final memory.
                    let live = self.view.tree.count_live(from, to.as_deref());
                    rows.reserve_exact(usize::try_from(live).unwrap_or(0).min(limit));
                }
                let steps = self.options.steps();
                let all = self.view.tree.range(from, to.as_deref()).inspect(|_| steps.step());
                rows.extend(all.filter_map(visible).take(limit));
                rows
            }
        }
    }

    fn pairs<'a>(
        &self,
        rows: impl IntoIterator<Item = Row<'a>>,
        keys_only: bool,
    ) -> Result<Vec<EncodedKeyValue>, Error> {
        if !keys_only {
            return self.encoded(&self.locations(rows));
        }
        let steps = self.options.steps();
        Ok(rows.into_iter().inspect(|_| steps.step()).map(|row| (&from_index(&row)).into()).collect())
    }

    /// Returns the store location of each selected key's pair.
    fn locations<'a>(&self, rows: impl IntoIterator<Item = Row<'a>>) -> Vec<PairLocation> {
        let steps = self.options.steps();
        rows.into_iter().inspect(|_| steps.step()).map(|(_, version)| version.location).collect()
    }

    fn without_values(&self, rows: &[Row<'_>]) -> Result<Vec<EncodedKeyValue>, Error> {
        let pairs = self.decoded(rows)?.into_iter();
        Ok(pairs.map(|pair| (&KeyValue { value: Bytes::new(), ..pair }).into()).collect())
    }

    /// Sorts by the target of the request. Equal rows stay in key order.
    fn sort(&self, rows: &mut Vec<Row<'_>>, request: &RangeRequest) -> Result<(), Error> {
        let target = request.sort_target();
        let order = match request.sort_order() {
            SortOrder::None if target == SortTarget::Key => return Ok(()),
            SortOrder::None => SortOrder::Ascend,
            order => order,
        };
        let descend = order == SortOrder::Descend;
        let steps = self.options.steps();
        match target {
            SortTarget::Key if descend => rows.reverse(),
            SortTarget::Key => {}
            SortTarget::Version => sort_by(rows, descend, &steps, |row| row.1.version),
            SortTarget::Create => sort_by(rows, descend, &steps, |row| row.1.created),
            SortTarget::Mod => sort_by(rows, descend, &steps, |row| row.1.modified().main),
            SortTarget::Value => {
                let pairs = self.decoded(rows)?.into_iter();
                let mut with_values: Vec<_> = pairs.map(|pair| pair.value).zip(rows.drain(..)).collect();
                sort_by(&mut with_values, descend, &steps, |(value, _)| value.clone());
                rows.extend(with_values.into_iter().map(|(_, row)| row));
            }
        }
        Ok(())
    }

    /// Returns every key in the range that currently exists, decoded. Unless `values` is set, the value and lease are
    /// omitted, because the index does not have them.
    pub fn key_values(&self, range: &KeyRange, values: bool) -> Result<Vec<KeyValue>, Error> {
        let rows = self.rows(range, self.view.revision, usize::MAX);
        if !values {
            return Ok(rows.iter().map(from_index).collect());
        }
        self.decoded(&rows)
    }

    /// Checks whether `holds` is true for every existing key in the range, loading one pair at a time. Returns `None`
    /// if the range has no keys.
    pub fn all_pairs(
        &self,
        range: &KeyRange,
        values: bool,
        holds: &dyn Fn(&KeyValue) -> bool,
    ) -> Result<Option<bool>, Error> {
        let rows = self.rows(range, self.view.revision, usize::MAX);
        for row in &rows {
            let pair = if values { self.decoded(&[*row])?.remove(0) } else { from_index(row) };
            if !holds(&pair) {
                return Ok(Some(false));
            }
        }
        Ok((!rows.is_empty()).then_some(true))
    }

    fn decoded(&self, rows: &[Row<'_>]) -> Result<Vec<KeyValue>, Error> {
        let locations = self.locations(rows.iter().copied());
        let steps = self.options.steps();
        let pairs = locations.iter().zip(self.encoded(&locations)?).inspect(|_| steps.step());
        let decode = |(location, pair): (&PairLocation, EncodedKeyValue)| {
            pair.decode().map_err(|source| Error::DamagedPair { at: location.revision(), source })
        };
        pairs.map(decode).collect()
    }
}

/// Drops the rows beyond `limit`, where 0 means no limit. Returns whether any were dropped.
fn apply_limit<T>(rows: &mut Vec<T>, limit: usize) -> bool {
    let is_more = limit > 0 && rows.len() > limit;
    if is_more {
        rows.truncate(limit);
    }
    is_more
}

/// Checks whether the request returns whole pairs in key order, without filters. Only their locations are then needed
/// from the index.
pub(super) fn is_plain(request: &RangeRequest) -> bool {
    can_limit_walk(request) && request.sort_target() == SortTarget::Key && !request.keys_only
}

/// Checks whether the index scan can stop at the limit, which requires that no filter or sort order is set.
fn can_limit_walk(request: &RangeRequest) -> bool {
    request.sort_order() == SortOrder::None && !has_filters(request)
}

fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn filter(rows: &mut Vec<Row<'_>>, request: &RangeRequest, steps: &YieldCounter) {
    if !has_filters(request) {
        return;
    }
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    rows.retain(|(_, version)| {
        steps.step();
        within(version.modified().main.0, request.min_mod_revision, request.max_mod_revision)
            && within(version.created.0, request.min_create_revision, request.max_create_revision)
    });
}

fn sort_by<T, K: Ord>(rows: &mut [T], descend: bool, steps: &YieldCounter, rank: impl Fn(&T) -> K) {
    rows.sort_by(|left, right| {
        steps.step();
        let order = rank(left).cmp(&rank(right));
        if descend { order.reverse() } else { order }
    });
}

/// Builds a pair from the index alone, without value and lease.
fn from_index((key, version): &Row<'_>) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(key),
        create_revision: version.created.0,
        mod_revision: version.modified().main.0,
        version: version.version,
        ..KeyValue::default()
    }
}

fn as_count(keys: usize) -> i64 {
    i64::try_from(keys).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
