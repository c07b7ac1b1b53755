//! Admission control for writes. A write waits for memory before it is proposed. A write is *wide* if `apply` must
//! examine many keys for it, and *narrow* otherwise. All writes and lease renewals wait for `apply`, so wide writes are
//! proposed one at a time.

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

/// The memory that is charged for a proposal in addition to its keys and values. This charge also limits the number of
/// proposals in flight.
pub(super) const PROPOSAL_BYTES: usize = 4 << 10;
/// The number of copies of each written key and value: in the command, the raft entry and the stored pair.
const COPIES: usize = 3;
/// The maximum number of bytes that are read for the range operations of a transaction while it is being applied.
const RANGES_BYTES: usize = 256 << 10;
/// A write that compares or deletes more keys than this is *wide*. Wide writes are proposed one at a time.
const MAX_NARROW_KEYS: u64 = 1000;
/// Reading a value takes as long as examining this many keys.
const KEYS_PER_VALUE: u64 = 16;

/// The cost of applying a write to the key space.
#[derive(Default)]
struct WriteCost {
    /// The total size of the keys and values that the write puts.
    bytes: usize,
    /// Whether a range may return several pairs, which `apply` may have to copy into the response. A single pair is
    /// shared with the store instead.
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

    /// Returns the memory to reserve for the write. The copies of a large request are excluded, because their memory
    /// was reserved before the request was read.
    fn memory(&self) -> usize {
        let copies = if self.bytes <= SMALL_BYTES { COPIES * self.bytes } else { 0 };
        PROPOSAL_BYTES + copies + if self.copies_pairs { RANGES_BYTES } else { 0 }
    }
}

fn may_have_several_pairs(range: &pb::RangeRequest) -> bool {
    !range.range_end.is_empty() && !range.count_only && range.limit != 1
}

/// Whether a write examines few keys (narrow) or many (wide), with the bytes of memory that it needs.
pub(super) enum Admission {
    Narrow(usize),
    Wide(usize),
}

pub(super) fn admission(command: &Command, reader: &Reader) -> Admission {
    let cost = WriteCost::of(command, reader);
    let is_wide = cost.compared_keys + cost.deleted_keys > MAX_NARROW_KEYS;
    if is_wide { Admission::Wide(cost.memory()) } else { Admission::Narrow(cost.memory()) }
}

/// Proposes a write that examines many keys, once no other such write is in flight on this member. The returned permit
/// accounts for the memory that the write's result occupies.
pub(super) async fn propose_wide(
    consensus: Handle,
    account: &Account,
    command: Command,
    bytes: usize,
) -> Result<(Outcome, Permit), Status> {
    let exclusive = account.lock_wide_write().await;
    let permit = account.take(Lane::Writes, bytes).await?;
    // Propose in a separate task, so that other writes that examine many keys stay locked out until the proposal
    // completes, even if the client cancels the call.
    let proposed = tokio::spawn(async move {
        let _exclusive = exclusive;
        Ok((consensus.propose(command).await.map_err(ClientError::from)?, permit))
    });
    proposed.await.unwrap_or_else(|_stopping| Err(ClientError::Stopped.into()))
}
