//! The naive model's range and history reads, including filters, sorting and limits.

use bytes::Bytes;

use super::{Event, Map, NaiveModel, Row, in_range, to_pair};
use crate::base::ids::Revision;
use crate::state::mvcc::RangeResult;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};

/// The current and the compacted revision at the time when an MVCC snapshot was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    pub revision: i64,
    pub compacted: i64,
}

/// Why a revision cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    Compacted,
    Future,
}

impl Pin {
    /// Returns the revision that a request for `requested` reads. Zero or less means the current revision.
    pub fn resolve(&self, requested: i64) -> Result<i64, ReadError> {
        if requested <= 0 {
            return Ok(self.revision);
        }
        if requested > self.revision {
            return Err(ReadError::Future);
        }
        if requested < self.compacted { Err(ReadError::Compacted) } else { Ok(requested) }
    }
}

impl NaiveModel {
    pub fn range(&self, pin: Pin, request: &pb::RangeRequest) -> Result<RangeResult, ReadError> {
        let at = pin.resolve(request.revision)?;
        Ok(RangeResult { revision: Revision(pin.revision), ..range_in(self.at(at), request) })
    }

    /// Returns the events in the revisions `from..=through`. Fails if `from` is compacted.
    pub fn events_in(&self, pin: Pin, from: i64, through: i64) -> Result<Vec<&Event>, ReadError> {
        if from < pin.compacted {
            return Err(ReadError::Compacted);
        }
        let through = through.min(pin.revision);
        Ok(self.events.iter().filter(|event| event.revision >= from && event.revision <= through).collect())
    }
}

/// Evaluates a range request on the keys of one revision.
pub fn range_in(map: &Map, request: &pb::RangeRequest) -> RangeResult {
    let mut rows: Vec<(&Bytes, &Row)> =
        map.iter().filter(|(key, _)| in_range(key, &request.key, &request.range_end)).collect();
    let count = i64::try_from(rows.len()).expect("the number is small");
    let mut result = RangeResult { count, ..RangeResult::default() };
    if request.count_only {
        return result;
    }
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if request.sort_order() == SortOrder::None && filters == [0; 4] {
        // Without a sort order or filters, the limit is applied first, so a sort target sorts only the limited result.
        rows.truncate(limit.map_or(usize::MAX, |limit| limit + 1));
    }
    rows.retain(|(_, row)| {
        let within =
            |found: i64, min: i64, max: i64| (min == 0 || found >= min) && (max == 0 || found <= max);
        within(row.modified, filters[0], filters[1]) && within(row.created, filters[2], filters[3])
    });
    let target = request.sort_target();
    rows.sort_by(|(left_key, left), (right_key, right)| {
        let order = match target {
            SortTarget::Key => left_key.cmp(right_key),
            SortTarget::Version => left.version.cmp(&right.version),
            SortTarget::Create => left.created.cmp(&right.created),
            SortTarget::Mod => left.modified.cmp(&right.modified),
            SortTarget::Value => left.value.cmp(&right.value),
        };
        if request.sort_order() == SortOrder::Descend { order.reverse() } else { order }
    });
    if let Some(limit) = limit.filter(|limit| rows.len() > *limit) {
        rows.truncate(limit);
        result.more = true;
    }
    let shown = rows.into_iter().map(|(key, row)| {
        if !request.keys_only {
            return to_pair(key, row);
        }
        // A keys-only result has the lease only if it is sorted by value. That sort reads the stored key-value pairs,
        // while other keys-only reads use the index, which has no leases.
        let lease = if target == SortTarget::Value { row.lease } else { 0 };
        to_pair(key, &Row { value: Bytes::new(), lease, ..row.clone() })
    });
    result.pairs = shown.collect();
    result
}
