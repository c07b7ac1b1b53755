//! Runs reads within the memory budget, and chooses the thread for each. A read that must wait for memory takes its
//! snapshot of the key space only afterwards. The key-value pairs of a response are loaded immediately if memory is
//! available, and otherwise part by part while the response is being sent.

use tonic::Status;

use crate::base::budget::{Account, Lane, Permit, SMALL_BYTES};
use crate::base::{long_work, memory};
use crate::client_error::read_error_status;
use crate::state::mvcc::{self, LazyPairs, MayLoad, RangeOutput, ReadCost, Reader, Snapshot};
use crate::telemetry::phases::CallPhase;
use crate::wire::{OutgoingMessage, Reply};

/// A read that examines more keys than this first yields to the other connections on its thread.
const MAX_SMALL_KEYS: u64 = 32;
/// A read that examines more keys than this runs on a blocking thread, so that it does not delay other connections. The
/// limit lets a page of 500 keys run inline, even if a few more keys must be counted.
const MAX_INLINE_KEYS: u64 = 600;
/// The assumed size of a key-value pair, used to reserve memory before the keys have been selected.
const USUAL_PAIR_BYTES: usize = 1 << 10;
/// The memory for one part of a response whose pairs are read while it is being sent.
const PART_BYTES: usize = 2 << 20;
/// The maximum part size for a response whose pairs are scattered across the store. Such a response uses larger parts,
/// because small ones would load the same blocks repeatedly.
const MAX_SCATTERED_BYTES: usize = 256 << 20;

/// A closure that builds a response from a snapshot.
pub(super) trait SnapshotRead:
    FnOnce(&Reader, Snapshot, MayLoad<'_>) -> Result<RangeOutput, mvcc::Error> + Send + 'static
{
}

impl<F> SnapshotRead for F where
    F: FnOnce(&Reader, Snapshot, MayLoad<'_>) -> Result<RangeOutput, mvcc::Error> + Send + 'static
{
}

/// Runs `read` and returns its encoded response. A small read runs immediately on `snapshot`. Any other read may have
/// to wait, and then gets a newer snapshot.
pub(super) async fn respond(
    (reader, account): (&Reader, &Account),
    (snapshot, cost): (Snapshot, ReadCost),
    read: impl SnapshotRead,
) -> Result<Reply, Status> {
    // Box the futures for large reads and for responses that are read while being sent, because they would otherwise
    // enlarge the future of every call.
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

/// Adds the memory that sorting by value needs to the cost of a read. Computing it examines all keys of the sorted
/// ranges.
pub(super) async fn add_sort_cost(account: &Account, cost: ReadCost) -> Result<ReadCost, Status> {
    if cost.has_sorts() { run(account, cost.keys, move || Ok(cost.count_sorts())).await } else { Ok(cost) }
}

/// Returns the key count by which a thread is chosen for a read that loads `keys` pairs. If the store is too large to
/// be cached in memory, the count of all but small reads is raised so that they run on a blocking thread. Inline, their
/// disk reads would stall all connections on the thread.
pub(super) fn weight(reader: &Reader, keys: u64) -> u64 {
    let exceeds_memory = || memory::limit().is_some_and(|bytes| reader.sizes().in_use > bytes as u64 / 2);
    if keys > MAX_SMALL_KEYS && exceeds_memory() { keys.max(MAX_INLINE_KEYS + 1) } else { keys }
}

/// Runs `work`, which examines `keys` keys. Small work runs inline, medium work runs inline after yielding to other
/// connections, and large work runs on a blocking thread.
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

/// Attaches a read's memory permit to a streamed reply, which holds it while being sent. For an unstreamed reply the
/// permit is released, because the connection charges that reply to the memory budget when it takes it.
pub(super) fn with_permit(mut reply: Reply, mut permit: Permit) -> Reply {
    if let Reply::Streamed(message) = &mut reply {
        permit.overdraw(message.unsent_bytes());
        message.hold_permit(permit);
    }
    reply
}

/// Starts a response whose remaining pairs are read while it is being sent. The first part is read now, so that most
/// read errors surface before any byte is sent.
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
    // The list of where the response's pairs are stored is already allocated, and a permit that is waiting for memory
    // accounts for none of it. So wait only if that list is small, and exceed the memory budget otherwise.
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
