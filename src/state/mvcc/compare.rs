//! Evaluates a transaction's compares against the state before the transaction, following etcd's rules for missing
//! keys, key ranges and unset targets.

mod single_pass;

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;

use super::range::KeyRange;
use super::{Error, Snapshot, TxnWrite};
use crate::base::ids::Revision;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::etcdserverpb::{Compare, TxnRequest};

/// The number of range compares that a transaction evaluates individually. Any further ones are evaluated together in a
/// single pass over the keys.
const MAX_SINGLE_RANGES: usize = 2;

/// A state that a transaction can read: a reader's snapshot, or the command that is being applied.
pub trait Readable {
    /// Returns every existing key in the range, in order. Unless `values` is set, the value and lease are omitted,
    /// because the index does not have them.
    ///
    /// # Errors
    /// A storage error.
    fn pairs(&self, range: &KeyRange, values: bool) -> Result<Vec<KeyValue>, Error>;

    /// Checks whether `holds` is true for every existing key in the range. Returns `None` if the range has no keys.
    ///
    /// # Errors
    /// A storage error.
    fn all_pairs(
        &self,
        range: &KeyRange,
        values: bool,
        holds: &dyn Fn(&KeyValue) -> bool,
    ) -> Result<Option<bool>, Error> {
        let pairs = self.pairs(range, values)?;
        Ok((!pairs.is_empty()).then(|| pairs.iter().all(holds)))
    }

    fn revision(&self) -> Revision;

    fn compacted(&self) -> Revision;
}

impl Readable for Snapshot {
    fn pairs(&self, range: &KeyRange, values: bool) -> Result<Vec<KeyValue>, Error> {
        self.source().key_values(range, values)
    }

    fn all_pairs(
        &self,
        range: &KeyRange,
        values: bool,
        holds: &dyn Fn(&KeyValue) -> bool,
    ) -> Result<Option<bool>, Error> {
        self.source().all_pairs(range, values, holds)
    }

    fn revision(&self) -> Revision {
        self.revision()
    }

    fn compacted(&self) -> Revision {
        self.compacted()
    }
}

impl Readable for TxnWrite<'_> {
    fn pairs(&self, range: &KeyRange, values: bool) -> Result<Vec<KeyValue>, Error> {
        self.pairs(range, values)
    }

    fn all_pairs(
        &self,
        range: &KeyRange,
        values: bool,
        holds: &dyn Fn(&KeyValue) -> bool,
    ) -> Result<Option<bool>, Error> {
        self.source_for_range().all_pairs(range, values, holds)
    }

    fn revision(&self) -> Revision {
        self.revision()
    }

    fn compacted(&self) -> Revision {
        self.compacted()
    }
}

/// Evaluates the compares of a transaction and its nested transactions. All range compares together read each key at
/// most four times. Without that bound, one request could occupy `apply` for minutes.
pub(super) struct CompareEvaluator<'a> {
    txn: &'a TxnRequest,
    /// The number of range compares seen so far.
    ranges: usize,
    /// Pointers that identify the failing range compares. `None` until all range compares have been evaluated together,
    /// in one pass over the keys.
    failed: Option<BTreeSet<*const Compare>>,
}

impl<'a> CompareEvaluator<'a> {
    pub fn new(txn: &'a TxnRequest) -> Self {
        Self { txn, ranges: 0, failed: None }
    }

    pub fn all_hold(&mut self, state: &impl Readable, compares: &'a [Compare]) -> Result<bool, Error> {
        for compare in compares {
            let is_range = !compare.range_end.is_empty();
            self.ranges += usize::from(is_range);
            if self.ranges > MAX_SINGLE_RANGES && self.failed.is_none() {
                self.failed = Some(single_pass::failed_ranges(state, self.txn)?);
            }
            let holds = match &self.failed {
                Some(failed) if is_range => !failed.contains(&std::ptr::from_ref(compare)),
                _ => holds(state, compare)?,
            };
            if !holds {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn holds(state: &impl Readable, compare: &Compare) -> Result<bool, Error> {
    let range = KeyRange::new(&compare.key, &compare.range_end);
    let all_hold = state.all_pairs(&range, needs_values(compare), &|pair| pair_holds(compare, pair))?;
    Ok(all_hold.unwrap_or_else(|| holds_without_keys(compare)))
}

fn needs_values(compare: &Compare) -> bool {
    matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease)
}

/// Evaluates a compare whose key or range is missing. A value compare fails, and all other fields count as 0.
fn holds_without_keys(compare: &Compare) -> bool {
    compare.target() != CompareTarget::Value && pair_holds(compare, &KeyValue::default())
}

fn pair_holds(compare: &Compare, pair: &KeyValue) -> bool {
    let expected = compare.target_union.as_ref();
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => pair.value.cmp(&expected_value(expected)),
        Ok(CompareTarget::Version) => pair.version.cmp(&expected_number(expected, CompareTarget::Version)),
        Ok(CompareTarget::Create) => {
            pair.create_revision.cmp(&expected_number(expected, CompareTarget::Create))
        }
        Ok(CompareTarget::Mod) => pair.mod_revision.cmp(&expected_number(expected, CompareTarget::Mod)),
        Ok(CompareTarget::Lease) => pair.lease.cmp(&expected_number(expected, CompareTarget::Lease)),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

fn expected_value(expected: Option<&TargetUnion>) -> Bytes {
    match expected {
        Some(TargetUnion::Value(value)) => value.clone(),
        _ => Bytes::new(),
    }
}

/// Returns the number that a compare expects. An operand given for a different target counts as unset, which is 0.
fn expected_number(expected: Option<&TargetUnion>, target: CompareTarget) -> i64 {
    match (expected, target) {
        (Some(TargetUnion::Version(number)), CompareTarget::Version)
        | (Some(TargetUnion::CreateRevision(number)), CompareTarget::Create)
        | (Some(TargetUnion::ModRevision(number)), CompareTarget::Mod)
        | (Some(TargetUnion::Lease(number)), CompareTarget::Lease) => *number,
        _ => 0,
    }
}
