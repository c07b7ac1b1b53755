//! Evaluates many range compares in a single pass over their keys. The time per key does not grow in proportion to the
//! number of compares.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Readable, expected_number, expected_value, holds_without_keys, needs_values, pair_holds};
use crate::state::mvcc::{Error, KeyRange};
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::compare::{CompareResult, CompareTarget};
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::{Compare, TxnRequest};

/// The target and result operator of a compare, each `None` if its enum value is unknown.
type Condition = (Option<CompareTarget>, Option<CompareResult>);
/// One side of a comparison: either a number or a value, with the other part left at its default.
type Operand = (i64, Bytes);

struct SinglePass<'a> {
    /// The compares whose range the scan over the keys has not reached yet, in descending order of start key.
    waiting: Vec<&'a Compare>,
    /// The compares that have succeeded for every key so far, grouped by condition and operand. The scan over the keys
    /// may already be past the end of their ranges.
    open: BTreeMap<Condition, BTreeMap<Operand, Vec<&'a Compare>>>,
    failed: Vec<&'a Compare>,
}

/// Returns pointers to the range compares that fail, in all branches of `txn` and its nested transactions.
pub(super) fn failed_ranges(
    state: &impl Readable,
    txn: &TxnRequest,
) -> Result<BTreeSet<*const Compare>, Error> {
    let mut all = Vec::new();
    collect_ranges(txn, &mut all);
    all.sort_by_key(|compare| &compare.key);
    let (with_values, index_only): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|compare| needs_values(compare));
    let failed = [evaluate_sorted(state, &with_values, true)?, evaluate_sorted(state, &index_only, false)?];
    Ok(failed.into_iter().flatten().map(std::ptr::from_ref).collect())
}

fn collect_ranges<'a>(txn: &'a TxnRequest, all: &mut Vec<&'a Compare>) {
    all.extend(txn.compare.iter().filter(|compare| !compare.range_end.is_empty()));
    for operation in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::RequestTxn(nested)) = &operation.request {
            collect_ranges(nested, all);
        }
    }
}

/// Returns the compares that fail. `sorted` must be ordered by start key.
fn evaluate_sorted<'a>(
    state: &impl Readable,
    sorted: &[&'a Compare],
    values: bool,
) -> Result<Vec<&'a Compare>, Error> {
    let waiting = sorted.iter().rev().copied().collect();
    let pass = RefCell::new(SinglePass { waiting, open: BTreeMap::new(), failed: Vec::new() });
    let mut unread_from = &Bytes::new();
    for compare in sorted {
        let from = unread_from.max(&compare.key);
        if !is_before_end(from, compare) {
            continue;
        }
        let visit = |pair: &KeyValue| {
            pass.borrow_mut().visit(pair);
            true
        };
        state.all_pairs(&KeyRange::new(from, &compare.range_end), values, &visit)?;
        if *compare.range_end == [0] {
            break;
        }
        unread_from = &compare.range_end;
    }
    let SinglePass { waiting, mut failed, .. } = pass.into_inner();
    failed.extend(waiting.into_iter().filter(|compare| !holds_without_keys(compare)));
    Ok(failed)
}

impl SinglePass<'_> {
    fn visit(&mut self, pair: &KeyValue) {
        while let Some(compare) = self.waiting.pop_if(|compare| compare.key <= pair.key) {
            if is_before_end(&pair.key, compare) {
                let condition = (compare.target.try_into().ok(), compare.result.try_into().ok());
                self.open.entry(condition).or_default().entry(expected(compare)).or_default().push(compare);
            } else if !holds_without_keys(compare) {
                self.failed.push(compare);
            }
        }
        for ((target, _), open) in &mut self.open {
            // Depending on the operator, the failing compares have the lowest operands, the highest ones, or one equal
            // to this pair's. Only those need checking.
            let actual = actual(pair, *target);
            loop {
                let candidates = [open.first_key_value(), open.last_key_value(), open.get_key_value(&actual)];
                let failing = candidates.into_iter().flatten().find(|(_, equal)| !pair_holds(equal[0], pair));
                let Some(operand) = failing.map(|(operand, _)| operand.clone()) else { break };
                let equal = open.remove(&operand).into_iter().flatten();
                self.failed.extend(equal.filter(|compare| is_before_end(&pair.key, compare)));
            }
        }
    }
}

fn is_before_end(key: &Bytes, compare: &Compare) -> bool {
    *compare.range_end == [0] || *key < compare.range_end
}

fn expected(compare: &Compare) -> Operand {
    match compare.target() {
        CompareTarget::Value => (0, expected_value(compare.target_union.as_ref())),
        target => (expected_number(compare.target_union.as_ref(), target), Bytes::new()),
    }
}

fn actual(pair: &KeyValue, target: Option<CompareTarget>) -> Operand {
    let number = match target.unwrap_or_default() {
        CompareTarget::Value => return (0, pair.value.clone()),
        CompareTarget::Version => pair.version,
        CompareTarget::Create => pair.create_revision,
        CompareTarget::Mod => pair.mod_revision,
        CompareTarget::Lease => pair.lease,
    };
    (number, Bytes::new())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::super::{CompareEvaluator, holds};
    use super::*;
    use crate::base::ids::Revision;
    use crate::wire::etcdserverpb::compare::TargetUnion;

    /// A fake state: sorted pairs, and a count of the pairs read.
    struct Pairs(Vec<KeyValue>, Cell<usize>);

    impl Readable for Pairs {
        fn pairs(&self, range: &KeyRange, _: bool) -> Result<Vec<KeyValue>, Error> {
            let KeyRange::Span(from, to) = range else { unreachable!("all compares have ranges") };
            let is_within =
                |pair: &&KeyValue| *from <= pair.key && to.as_ref().is_none_or(|to| pair.key < to);
            Ok(self.0.iter().filter(is_within).inspect(|_| self.1.set(self.1.get() + 1)).cloned().collect())
        }

        fn revision(&self) -> Revision {
            Revision(1)
        }

        fn compacted(&self) -> Revision {
            Revision(0)
        }
    }

    /// Generates compares, including unknown targets and results, operands for the wrong target, and empty ranges.
    fn compare() -> impl Strategy<Value = Compare> {
        (0..6, 0..5, 0..8_u8, 0..8_u8, 0..3_u8, 0..8).prop_map(
            |(target, result, key, end, operand, choice)| {
                let number = i64::from(operand);
                let operand = match if choice == 0 { target + 1 } else { target } {
                    0 => TargetUnion::Version(number),
                    1 => TargetUnion::CreateRevision(number),
                    2 => TargetUnion::ModRevision(number),
                    3 => TargetUnion::Value(vec![operand].into()),
                    _ => TargetUnion::Lease(number),
                };
                Compare {
                    target,
                    result,
                    key: vec![key].into(),
                    range_end: vec![end].into(),
                    target_union: Some(operand),
                }
            },
        )
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn single_pass_agrees_with_individual_compares(
            stored in proptest::collection::btree_map(0..8_u8, [0..3_i64, 0..3, 0..3, 0..3, 0..3], 0..6),
            compare in proptest::collection::vec(compare(), 0..60),
        ) {
            let pair = |(key, [version, create_revision, mod_revision, value, lease]): (u8, [i64; 5])| {
                let (key, value) = (vec![key].into(), vec![value as u8].into());
                KeyValue { key, create_revision, mod_revision, version, value, lease }
            };
            let state = Pairs(stored.into_iter().map(pair).collect(), Cell::new(0));
            let txn = TxnRequest { compare, ..TxnRequest::default() };
            let mut evaluator = CompareEvaluator::new(&txn);
            let results: Vec<_> = txn.compare.chunks(1).map(|one| evaluator.all_hold(&state, one).ok()).collect();
            prop_assert!(state.1.get() <= 4 * state.0.len());
            prop_assert_eq!(results, txn.compare.iter().map(|one| holds(&state, one).ok()).collect::<Vec<_>>());
        }
    }
}
