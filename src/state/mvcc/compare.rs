//! Evaluates the compares of a transaction on the state before it. Owns etcd's rules for missing keys, ranges
//! and unset targets. Changes nothing.

use std::cmp::Ordering;

use bytes::Bytes;

use super::range::KeyRange;
use super::{Error, RangeResult, Snapshot, TxnWrite};
use crate::base::ids::Revision;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::etcdserverpb::{Compare, RangeRequest};

/// A state that a transaction can read: a reader's snapshot, or the command that is being applied.
pub trait Readable {
    /// # Errors
    /// `Compacted`, `FutureRevision`, a storage error.
    fn range(&self, request: &RangeRequest) -> Result<RangeResult, Error>;

    /// Every existing key of the range, in order. Without `values`, only the fields that the index knows are
    /// set.
    ///
    /// # Errors
    /// A storage error.
    fn pairs(&self, range: &KeyRange, values: bool) -> Result<Vec<KeyValue>, Error>;

    /// Whether `holds` is true for each of these pairs; `None` without any.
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
    fn range(&self, request: &RangeRequest) -> Result<RangeResult, Error> {
        self.range(request)
    }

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
    fn range(&self, request: &RangeRequest) -> Result<RangeResult, Error> {
        self.range(request)
    }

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

/// Whether every compare holds.
///
/// # Errors
/// A storage error.
pub fn all_hold(state: &impl Readable, compares: &[Compare]) -> Result<bool, Error> {
    for compare in compares {
        if !holds(state, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn holds(state: &impl Readable, compare: &Compare) -> Result<bool, Error> {
    let range = KeyRange::new(&compare.key, &compare.range_end);
    let target = compare.target();
    let values = matches!(target, CompareTarget::Value | CompareTarget::Lease);
    let all_hold = state.all_pairs(&range, values, &|pair| pair_holds(compare, pair))?;
    // A missing key has no value to compare. All its other fields count as 0.
    Ok(all_hold
        .unwrap_or_else(|| target != CompareTarget::Value && pair_holds(compare, &KeyValue::default())))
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

/// The number to compare with. A number given for another target counts as unset.
fn expected_number(expected: Option<&TargetUnion>, target: CompareTarget) -> i64 {
    match (expected, target) {
        (Some(TargetUnion::Version(number)), CompareTarget::Version)
        | (Some(TargetUnion::CreateRevision(number)), CompareTarget::Create)
        | (Some(TargetUnion::ModRevision(number)), CompareTarget::Mod)
        | (Some(TargetUnion::Lease(number)), CompareTarget::Lease) => *number,
        _ => 0,
    }
}
