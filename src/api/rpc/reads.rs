//! Runs a read within the memory budget, and chooses its thread. A read waits before it takes its snapshot. The pairs
//! of its answer are read at once if memory is free, and otherwise while they are sent.

use tonic::Status;

use crate::base::budget::{Account, Lane, Permit, SMALL_BYTES};
use crate::base::{long_work, memory};
use crate::client_error::read_error_status;
use crate::state::mvcc::{self, LazyPairs, MayLoad, RangeOutput, ReadCost, Reader, Snapshot};
use crate::telemetry::phases::CallPhase;
use crate::wire::{OutgoingMessage, Reply};

/// A read of more keys waits for its connection's turn.
const MAX_SMALL_KEYS: u64 = 32;
/// Larger ranges run on a blocking thread, so that they do not delay other connections. A page of 500 keys runs inline,
/// even if some more keys must be counted.
const MAX_INLINE_KEYS: u64 = 600;
/// The assumed size of a pair, until the keys are selected.
const USUAL_PAIR_BYTES: usize = 1 << 10;
/// The memory for one part of an answer that is read while it is sent.
const PART_BYTES: usize = 2 << 20;
/// The largest part of an answer whose pairs are scattered over the store.
const MAX_SCATTERED_BYTES: usize = 256 << 20;

/// Answers from a snapshot.
pub(super) trait SnapshotRead:
    FnOnce(&Reader, Snapshot, MayLoad<'_>) -> Result<RangeOutput, mvcc::Error> + Send + 'static
{
}

impl<F> SnapshotRead for F where
    F: FnOnce(&Reader, Snapshot, MayLoad<'_>) -> Result<RangeOutput, mvcc::Error> + Send + 'static
{
}

/// Runs a read. It gets `snapshot`, or a newer one after a wait.
pub(super) async fn respond(
    (reader, account): (&Reader, &Account),
    (snapshot, cost): (Snapshot, ReadCost),
    read: impl SnapshotRead,
) -> Result<Reply, Status> {
    // The other futures are boxed, because they would enlarge those of all calls.
    if cost.keys > MAX_SMALL_KEYS || cost.has_sorts() || cost.reads_leases {
        drop(snapshot);
        return Box::pin(respond_large(reader.clone(), account, cost, read)).await;
    }
    let mut permit = account.permit(Lane::Responses);
    let output = read(reader, snapshot, &mut |bytes| bytes <= SMALL_BYTES || permit.try_resize(bytes));
    match output.map_err(read_error_status)? {
        RangeOutput::Complete(reply) => Ok(with_permit(reply, permit)),
        RangeOutput::Lazy(message, lazy) => Box::pin(start_lazy(message, lazy, permit)).await,
    }
}

async fn respond_large(
    reader: Reader,
    account: &Account,
    cost: ReadCost,
    read: impl SnapshotRead,
) -> Result<Reply, Status> {
    let ReadCost { keys, bytes, reads_leases, .. } = add_sort_cost(account, cost).await?;
    let pair_bytes = if bytes == 0 { 0 } else { (keys as usize * USUAL_PAIR_BYTES).min(PART_BYTES) };
    let phase = CallPhase::Memory.enter();
    let mut permit = account.take(Lane::Responses, bytes + pair_bytes).await?;
    drop(phase);
    let weight = if reads_leases { u64::MAX } else { weight(&reader, keys) };
    let (output, permit) = run(account, weight, move || {
        let output = read(&reader, reader.snapshot(), &mut |pairs| permit.try_resize(bytes + pairs))?;
        Ok((output, permit))
    })
    .await?;
    match output {
        RangeOutput::Complete(reply) => Ok(with_permit(reply, permit)),
        RangeOutput::Lazy(message, lazy) => start_lazy(message, lazy, permit).await,
    }
}

/// Completes the cost of a read that sorts by value.
pub(super) async fn add_sort_cost(account: &Account, cost: ReadCost) -> Result<ReadCost, Status> {
    if cost.has_sorts() { run(account, cost.keys, move || Ok(cost.count_sorts())).await } else { Ok(cost) }
}

/// The number of keys that `run` should assume for a read of pairs. In a store that the memory cannot cache, they come
/// from the disk, and all connections of the thread would wait for it.
pub(super) fn weight(reader: &Reader, keys: u64) -> u64 {
    let exceeds_memory = || memory::limit().is_some_and(|bytes| reader.sizes().in_use > bytes as u64 / 2);
    if keys > MAX_SMALL_KEYS && exceeds_memory() { keys.max(MAX_INLINE_KEYS + 1) } else { keys }
}

/// Runs work that examines this number of keys: inline, in the connection's turn, or on a blocking thread.
pub(super) async fn run<T: Send + 'static>(
    account: &Account,
    keys: u64,
    work: impl FnOnce() -> Result<T, mvcc::Error> + Send + 'static,
) -> Result<T, Status> {
    if keys > MAX_INLINE_KEYS {
        return long_work::read(work).await?.map_err(read_error_status);
    }
    let _inline_guard = if keys > MAX_SMALL_KEYS { Some(account.yield_to_others().await) } else { None };
    work().map_err(read_error_status)
}

/// A reply in pieces keeps its memory. A whole one is charged when the connection takes it.
pub(super) fn with_permit(mut reply: Reply, mut permit: Permit) -> Reply {
    if let Reply::Streamed(message) = &mut reply {
        permit.overdraw(message.unsent_bytes());
        message.hold_permit(permit);
    }
    reply
}

/// Begins a response whose other pairs are read while it is sent. Most read errors appear here, before any byte is sent.
async fn start_lazy(
    mut message: OutgoingMessage,
    mut lazy: Box<LazyPairs>,
    mut permit: Permit,
) -> Result<Reply, Status> {
    let location_bytes = lazy.location_bytes();
    if let Some(all) = lazy.needed_memory() {
        let halves = std::iter::successors(Some(all.min(MAX_SCATTERED_BYTES)), |bytes| Some(bytes / 2));
        let mut sizes = halves.take_while(|bytes| *bytes > PART_BYTES);
        lazy.set_part_bytes(sizes.find(|bytes| permit.try_resize(location_bytes + bytes)).unwrap_or(0));
    }
    let bytes = location_bytes + lazy.max_part_bytes();
    // A permit is empty during a wait, so only a small index may wait.
    if location_bytes <= SMALL_BYTES {
        permit.resize(bytes).await?
    } else {
        permit.overdraw(bytes)
    }
    message.hold_permit(permit);
    let read_first_part = move || {
        let first = lazy.read()?;
        message.resume(first, Box::new(move || lazy.read().map_err(read_error_status)));
        Ok(Reply::Streamed(message))
    };
    long_work::read(read_first_part).await?.map_err(read_error_status)
}
