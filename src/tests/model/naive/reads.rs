//! Reads of the naive model: filter, sort, limit.

use bytes::Bytes;

use super::{Event, Map, NaiveModel, Row, in_range, to_pair};
use crate::base::ids::Revision;
use crate::state::mvcc::RangeResult;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};

/// The revisions that a pinned snapshot sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pin {
    pub revision: i64,
    pub compacted: i64,
}

/// Why a read is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    Compacted,
    Future,
}

impl Pin {
    /// The revision that a request reads.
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

    /// The events of some revisions. None of them may be compacted.
    pub fn events_in(&self, pin: Pin, from: i64, through: i64) -> Result<Vec<&Event>, ReadError> {
        if from < pin.compacted {
            return Err(ReadError::Compacted);
        }
        let through = through.min(pin.revision);
        Ok(self.events.iter().filter(|event| event.revision >= from && event.revision <= through).collect())
    }
}

/// The result of a range on one map.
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
        // A sort target without an order sorts only the limited result.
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
        // Sorting by value reads the stored pair, which has the lease. The index does not have it.
        let lease = if target == SortTarget::Value { row.lease } else { 0 };
        to_pair(key, &Row { value: Bytes::new(), lease, ..row.clone() })
    });
    result.pairs = shown.collect();
    result
}
