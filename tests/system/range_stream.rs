//! Compares RangeStream with Range: the merged messages of a stream must equal the Range response. etcd 3.5 lacks
//! RangeStream.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use pb::range_request::{SortOrder, SortTarget};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::support::seeds::seed;
use crate::support::server::{Server, decklog_program};

const KEYS: u32 = 3000;
const REQUESTS: u32 = 300;
const FIRST_CHUNK: usize = 10;
/// etcd's default for `--max-request-bytes`.
const MAX_REQUEST_BYTES: usize = 1536 << 10;
const LARGE_BYTES: usize = 1 << 20;
const TARGETS: [SortTarget; 4] =
    [SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];

/// Calls RangeStream, and merges its messages into one response. Also returns the number of pairs in each message.
async fn range_by_stream(
    kv: &mut KvClient<Channel>,
    request: &pb::RangeRequest,
) -> Result<(pb::RangeResponse, Vec<usize>), Status> {
    let mut messages = kv.range_stream(request.clone()).await?.into_inner();
    let (mut merged, mut sizes) = (pb::RangeResponse::default(), Vec::new());
    while let Some(message) = messages.message().await? {
        let part = message.range_response.expect("a part of the answer");
        assert!(merged.header.is_none(), "a message after the one with the header");
        let bytes: usize = part.kvs.iter().map(|pair| pair.as_bytes().len()).sum();
        assert!(bytes < MAX_REQUEST_BYTES + LARGE_BYTES + 1024, "a message of {bytes} bytes");
        assert!(part.header.is_some() || (part.count == 0 && !part.more), "{:?}", (part.count, part.more));
        sizes.push(part.kvs.len());
        merged.kvs.extend(part.kvs);
        (merged.header, merged.count, merged.more) = (part.header, part.count, part.more);
    }
    assert!(merged.header.is_some(), "no message with the header");
    Ok((merged, sizes))
}

fn key(number: u32) -> String {
    format!("key-{number:06}")
}

/// A random request that can be streamed. Half of the keys are among the first 300, whose pairs are small.
fn random_request(random: &mut SmallRng, revision: i64) -> pb::RangeRequest {
    let number = |random: &mut SmallRng| {
        let end = if random.random() { 300 } else { KEYS + 10 };
        random.random_range(0..end)
    };
    let (from, to) = (number(random), number(random));
    // With sort order `None`, any sort target is valid, and Range sorts by that target.
    let (sort_order, sort_target) = match random.random_range(0..3) {
        0 => (SortOrder::Ascend, SortTarget::Key),
        1 => (SortOrder::None, SortTarget::Key),
        _ => (SortOrder::None, TARGETS[random.random_range(0..TARGETS.len())]),
    };
    let range_end = match random.random_range(0..8) {
        0 => Vec::new(),
        1 => vec![0],
        _ => key(to).into_bytes(),
    };
    pb::RangeRequest {
        key: key(from).into(),
        range_end: range_end.into(),
        limit: if random.random_ratio(1, 3) { random.random_range(1..200) } else { 0 },
        revision: if random.random_ratio(1, 3) { random.random_range(0..=revision) } else { 0 },
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable: random.random(),
        keys_only: random.random_ratio(1, 4),
        count_only: random.random_ratio(1, 8),
        ..Default::default()
    }
}

#[tokio::test]
async fn streamed_messages_equal_the_range_response() {
    let mut random = SmallRng::seed_from_u64(seed());
    let server = Server::start(decklog_program(), &[]).await;
    let mut kv = KvClient::new(server.channel.clone()).max_decoding_message_size(usize::MAX);
    let mut revision = 0;
    for number in 0..KEYS {
        let length = match number {
            0..300 => 100,
            _ if number % 500 == 0 => LARGE_BYTES,
            _ => random.random_range(0..2000),
        };
        let put =
            pb::PutRequest { key: key(number).into(), value: vec![1; length].into(), ..Default::default() };
        let response = kv.put(put).await.expect("the key is put").into_inner();
        revision = response.header.expect("a header").revision;
    }
    let compacted = revision / 4;
    let compact = pb::CompactionRequest { revision: compacted, physical: true };
    kv.compact(compact).await.expect("the compaction succeeds");
    let mut compared = 0;
    for _ in 0..REQUESTS {
        let request = random_request(&mut random, revision + 3);
        let (range, stream) = (kv.range(request.clone()).await, range_by_stream(&mut kv, &request).await);
        match (range, stream) {
            (Ok(range), Ok((merged, sizes))) => {
                assert!(range.into_inner() == merged, "{request:?} differs when streamed in {sizes:?}");
                assert!(sizes[0] <= FIRST_CHUNK, "{sizes:?}");
                assert!(!request.count_only || sizes == [0], "{sizes:?}");
                compared += 1;
            }
            (Err(range), Err(stream)) => {
                assert_eq!((range.code(), range.message()), (stream.code(), stream.message()), "{request:?}");
            }
            (range, stream) => panic!("{request:?}: Range {:?}, RangeStream {:?}", range.err(), stream.err()),
        }
    }
    assert!(compared > REQUESTS / 2, "{compared} of {REQUESTS}");
    let everything =
        pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    let (merged, sizes) = range_by_stream(&mut kv, &everything).await.expect("a stream");
    assert_eq!((merged.kvs.len(), merged.count), (KEYS as usize, i64::from(KEYS)));
    assert!(sizes.len() > 3, "{sizes:?}");
}

#[tokio::test]
async fn unsupported_options_are_refused_as_in_etcd() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut kv = KvClient::new(server.channel.clone());
    let plain = pb::RangeRequest { key: "key".into(), ..Default::default() };
    let sorted = "RangeStream does not support custom sort orders";
    let filtered = "RangeStream does not support revision filters";
    let (ascending, descending) = (SortOrder::Ascend.into(), SortOrder::Descend.into());
    let by_version =
        pb::RangeRequest { sort_order: ascending, sort_target: SortTarget::Version.into(), ..plain.clone() };
    let refused = [
        (pb::RangeRequest { sort_order: descending, ..plain.clone() }, sorted),
        (pb::RangeRequest { sort_order: descending, count_only: true, ..plain.clone() }, sorted),
        (pb::RangeRequest { count_only: true, ..by_version.clone() }, sorted),
        (pb::RangeRequest { min_mod_revision: 1, ..by_version.clone() }, sorted),
        (by_version, sorted),
        (pb::RangeRequest { min_mod_revision: 1, ..plain.clone() }, filtered),
        (pb::RangeRequest { max_mod_revision: 1, ..plain.clone() }, filtered),
        (pb::RangeRequest { min_create_revision: 1, ..plain.clone() }, filtered),
        (pb::RangeRequest { max_create_revision: 1, ..plain }, filtered),
    ];
    for (request, text) in refused {
        let error = range_by_stream(&mut kv, &request).await.expect_err("it is refused");
        assert_eq!((error.code(), error.message()), (Code::Unimplemented, text), "{request:?}");
    }
    let empty = range_by_stream(&mut kv, &pb::RangeRequest::default()).await.expect_err("it is refused");
    assert_eq!((empty.code(), empty.message()), (Code::InvalidArgument, "etcdserver: key is not provided"));
}
