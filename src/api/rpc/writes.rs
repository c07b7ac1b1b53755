//! Admits a write to the log. It waits for memory, and for its turn if `apply` has to examine many keys for it. All
//! writes and lease renewals wait for `apply`, so such wide writes are proposed one at a time.

use std::cell::LazyCell;

use tonic::Status;

use crate::base::budget::{Account, Lane, Permit, SMALL_BYTES};
use crate::client_error::ClientError;
use crate::pipeline::consensus::Handle;
use crate::state::command::{Command, Kind, Outcome};
use crate::state::mvcc::{Reader, Snapshot};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::compare::CompareTarget;
use crate::wire::etcdserverpb::request_op::Request as Operation;

/// The memory of a proposal without its keys and values. It also limits their number.
pub(super) const PROPOSAL_BYTES: usize = 4 << 10;
/// A key or value is copied into the command, the entry and the pair.
const COPIES: usize = 3;
/// The most that `apply` reads for the ranges of a transaction.
const RANGES_BYTES: usize = 256 << 10;
/// A write that examines more keys is wide.
const MAX_NARROW_KEYS: u64 = 1000;
/// Reading a value takes as long as examining this many keys.
const KEYS_PER_VALUE: u64 = 16;

/// The cost of a write in `apply`.
#[derive(Default)]
struct WriteCost {
    /// Keys and values of puts.
    bytes: usize,
    /// `apply` may copy pairs for the answer. It shares a single pair with the store.
    copies_pairs: bool,
    deleted_keys: u64,
    compared_keys: u64,
}

type LazySnapshot<'a> = LazyCell<Snapshot, &'a dyn Fn() -> Snapshot>;

impl WriteCost {
    fn of(command: &Command, reader: &Reader) -> Self {
        let (mut cost, snapshot) = (Self::default(), || reader.snapshot());
        let snapshot: LazySnapshot<'_> = LazyCell::new(&snapshot);
        match &command.kind {
            Some(Kind::Put(put)) => cost.bytes = put.key.len() + put.value.len(),
            Some(Kind::DeleteRange(delete)) => cost.add_deletion(delete, &snapshot),
            Some(Kind::Txn(txn)) => cost.add_txn(txn, &snapshot),
            _ => {}
        }
        cost
    }

    fn add_deletion(&mut self, delete: &pb::DeleteRangeRequest, snapshot: &LazySnapshot<'_>) {
        if !delete.range_end.is_empty() {
            let (key, range_end) = (delete.key.clone(), delete.range_end.clone());
            self.deleted_keys +=
                snapshot.estimate(&pb::RangeRequest { key, range_end, ..Default::default() });
        }
    }

    fn add_txn(&mut self, txn: &pb::TxnRequest, snapshot: &LazySnapshot<'_>) {
        for compare in txn.compare.iter().filter(|compare| !compare.range_end.is_empty()) {
            let reads_values = matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease);
            self.compared_keys +=
                snapshot.estimate_compare(compare) * if reads_values { KEYS_PER_VALUE } else { 1 };
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Operation::RequestPut(put)) => self.bytes += put.key.len() + put.value.len(),
                Some(Operation::RequestRange(range)) => self.copies_pairs |= may_have_several_pairs(range),
                Some(Operation::RequestDeleteRange(delete)) => self.add_deletion(delete, snapshot),
                Some(Operation::RequestTxn(nested)) => self.add_txn(nested, snapshot),
                None => {}
            }
        }
    }

    /// A large request has taken the memory for its copies before it was read.
    fn memory(&self) -> usize {
        let copies = if self.bytes <= SMALL_BYTES { COPIES * self.bytes } else { 0 };
        PROPOSAL_BYTES + copies + if self.copies_pairs { RANGES_BYTES } else { 0 }
    }
}

fn may_have_several_pairs(range: &pb::RangeRequest) -> bool {
    !range.range_end.is_empty() && !range.count_only && range.limit != 1
}

/// The kind of a write, with the memory that it needs.
pub(super) enum Admission {
    Narrow(usize),
    Wide(usize),
}

pub(super) fn admission(command: &Command, reader: &Reader) -> Admission {
    let cost = WriteCost::of(command, reader);
    let is_wide = cost.compared_keys + cost.deleted_keys > MAX_NARROW_KEYS;
    if is_wide { Admission::Wide(cost.memory()) } else { Admission::Narrow(cost.memory()) }
}

/// Proposes a wide write in its turn. The returned permit covers the outcome.
pub(super) async fn propose_wide(
    consensus: Handle,
    account: &Account,
    command: Command,
    bytes: usize,
) -> Result<(Outcome, Permit), Status> {
    let exclusive = account.lock_wide_write().await;
    let permit = account.take(Lane::Writes, bytes).await?;
    // The task keeps the turn if the client cancels the call.
    let proposed = tokio::spawn(async move {
        let _exclusive = exclusive;
        Ok((consensus.propose(command).await.map_err(ClientError::from)?, permit))
    });
    proposed.await.unwrap_or_else(|_stopping| Err(ClientError::Stopped.into()))
}
