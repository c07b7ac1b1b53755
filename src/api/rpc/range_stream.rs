//! The KV.RangeStream RPC, which sends a range in several messages (chunks). Each chunk waits for a memory permit
//! before it is read from the store.

use std::pin::Pin;

use futures_util::StreamExt;
use http::Extensions;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::kv::KvService;
use super::reads;
use crate::base::budget::{Account, Lane, Permit};
use crate::state::mvcc::ReadCost;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::wire::usage::Traffic;

/// The number of key-value pairs in the first message of a stream.
const FIRST_CHUNK_PAIRS: usize = 10;
/// The maximum number of messages that are queued for the client.
const MAX_QUEUED_CHUNKS: usize = 2;
/// The maximum memory that is reserved for a message before its pairs are read.
const MAX_EXPECTED_BYTES: usize = 2 << 20;

/// A message, with the permit that accounts for its memory until the connection takes the message.
type Chunk = Result<(pb::RangeStreamResponse, Permit), Status>;
pub type RangeChunks = Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

pub(super) fn check_streamable(request: &pb::RangeRequest) -> Result<(), Status> {
    // As in etcd, a sort target without a sort order is accepted.
    let has_default_order = match request.sort_order() {
        SortOrder::None => true,
        SortOrder::Ascend => request.sort_target() == SortTarget::Key,
        SortOrder::Descend => false,
    };
    if !has_default_order {
        return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
    }
    let filtered = request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0;
    if filtered {
        return Err(Status::unimplemented("RangeStream does not support revision filters"));
    }
    Ok(())
}

/// Spawns a task that reads the range, and returns the stream of its messages.
pub(super) fn start(kv: KvService, extensions: Extensions, request: pb::RangeRequest) -> RangeChunks {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    tokio::spawn(async move {
        tokio::select! {
            sent = send_range(&kv, &extensions, request, &sender) => if let Err(status) = sent {
                // The send fails only if the client has disconnected.
                drop(sender.send(Err(status)).await);
            },
            () = sender.closed() => {}
        }
    });
    Box::pin(ReceiverStream::new(receiver).map(|chunk| chunk.map(|(message, _permit)| message)))
}

/// Sends the key-value pairs in several messages, whose size adapts to the request size limit. The last message also
/// carries the header, the count and `more`. Merging all messages gives the response that Range would return.
async fn send_range(
    kv: &KvService,
    extensions: &Extensions,
    request: pb::RangeRequest,
    sender: &mpsc::Sender<Chunk>,
) -> Result<(), Status> {
    let (account, key) = (Account::of(extensions), request.key.clone());
    let (limit, count_only, max_bytes) = (request.limit, request.count_only, kv.max_request_bytes);
    // Sorting by anything other than the key loads all pairs at once, so estimate the cost as for a sort by value.
    let is_sorted = request.sort_target() != SortTarget::Key;
    let sort_target = if is_sorted { SortTarget::Value } else { SortTarget::Key }.into();
    let cost =
        ReadCost::for_range(&kv.reader.snapshot(), &pb::RangeRequest { sort_target, ..request.clone() });
    let cost = reads::add_sort_cost(account, cost).await?;
    let _sorted = account.take(Lane::Responses, if is_sorted { cost.bytes } else { 0 }).await?;
    let snapshot = kv.reader.snapshot();
    let mut cursor = reads::run(account, cost.keys, move || snapshot.cursor(request)).await?;
    let summary = cursor.summary(if count_only { 0 } else { limit });
    let mut pairs = FIRST_CHUNK_PAIRS;
    loop {
        let Ok(slot) = sender.reserve().await else { return Ok(()) };
        let (mut kvs, mut permit) = (Vec::new(), account.permit(Lane::Responses));
        if !count_only {
            if !is_sorted {
                permit.resize(max_bytes.min(MAX_EXPECTED_BYTES)).await?;
            }
            let read = move || cursor.next(pairs, max_bytes).map(|kvs| (cursor, kvs));
            (cursor, kvs) = reads::run(account, reads::weight(&kv.reader, pairs as u64), read).await?;
        }
        let last = count_only || cursor.is_done();
        let bytes: usize = kvs.iter().map(|pair| pair.as_bytes().len() + 8).sum();
        permit.overdraw(bytes);
        kv.count(
            extensions,
            &key,
            Traffic { reads: last.into(), read_bytes: bytes as i64, ..Traffic::default() },
        )
        .await;
        pairs = next_size(pairs, bytes, max_bytes);
        let mut response = pb::RangeResponse { kvs, ..pb::RangeResponse::default() };
        if last {
            response.header = Some(kv.headers.at(summary.revision));
            response.more = summary.more;
            response.count = summary.count;
        }
        slot.send(Ok((pb::RangeStreamResponse { range_response: Some(response) }, permit)));
        if last {
            return Ok(());
        }
    }
}

/// Returns the number of pairs for the next message. It doubles if the last message was below half of `max_bytes`, and
/// halves if that message reached `max_bytes`.
fn next_size(pairs: usize, bytes: usize, max_bytes: usize) -> usize {
    if bytes.saturating_mul(2) < max_bytes {
        pairs.saturating_mul(2)
    } else if bytes >= max_bytes {
        (pairs / 2).max(1)
    } else {
        pairs
    }
}
