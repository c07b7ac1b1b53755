//! Tests corrupt WALs: opening their segments, starting raft from their content, and decoding the commands in their
//! entries.

use std::sync::Arc;

use bytes::Bytes;
use decklog::internal::command::{self, Batch, Kind};
use decklog::internal::consensus::{self, Message, Network, Node, NodeOptions, RaftLog};
use decklog::internal::ids::{ClusterId, LogIndex, LogPosition, MemberId, Term};
use decklog::internal::state::Membership;
use decklog::internal::storage::{Disk, Error, MemoryDisk};
use decklog::internal::telemetry::Metrics;
use decklog::internal::wal::{self, HardState, Owner, Wal, WalContent, WalEntry, WalOptions};
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::Member;
use decklog::internal::wire::etcdserverpb::request_op::Request;
use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{damage, in_own_process, with_memory_limit};

/// Allowed memory per input byte for a raft entry. It is high, because an empty message of two bytes decodes to a whole
/// struct.
const MESSAGE_MEMORY_FACTOR: usize = 400;
/// Allowed memory per input byte for a WAL segment. `MemoryDisk` returns copies of files, and a decoded entry is larger
/// than its 21 encoded bytes.
const WAL_MEMORY_FACTOR: usize = 8;
const OWNER: Owner = Owner { member: MemberId(7), cluster: ClusterId(8) };

fn commands(random: &mut SmallRng) -> Vec<Kind> {
    let put = pb::PutRequest { key: "key".into(), value: vec![7; 40].into(), lease: 3, ..Default::default() };
    let range = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let mut txn = pb::TxnRequest {
        compare: vec![pb::Compare { key: "key".into(), ..Default::default() }; 2],
        success: vec![op(Request::RequestPut(put.clone())), op(Request::RequestRange(range))],
        failure: Vec::new(),
    };
    for _ in 0..random.random_range(0..60) {
        txn = pb::TxnRequest { success: vec![op(Request::RequestTxn(txn))], ..Default::default() };
    }
    vec![
        Kind::Put(put),
        Kind::Txn(txn),
        Kind::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 }),
        Kind::Compact(pb::CompactionRequest { revision: 9, physical: true }),
    ]
}

#[test]
fn any_entry_is_decoded_or_refused() {
    in_own_process(|| {
        let mut random = SmallRng::seed_from_u64(1);
        let (mut accepted, mut refused) = (0, 0);
        for _ in 0..20_000 {
            let commands = commands(&mut random).into_iter().map(Into::into).collect();
            let mut bytes = Batch { proposer: 1, sequence: 2, commands }.encode_to_vec();
            for _ in 0..random.random_range(0..4) {
                damage(&mut bytes, &mut random);
            }
            let data = Bytes::from(bytes);
            match with_memory_limit(data.len(), MESSAGE_MEMORY_FACTOR, || command::decode(5, &data)) {
                Ok(batch) => {
                    for command in &batch.commands {
                        assert!(!command::name(command).is_empty());
                    }
                    accepted += 1;
                }
                Err(error) => {
                    assert!(
                        error.to_string().contains("entry 5"),
                        "the error does not name the entry: {error}"
                    );
                    refused += 1;
                }
            }
        }
        assert!(accepted > 1000 && refused > 1000, "{accepted} accepted, {refused} refused");
    });
}

/// A record in the format of `src/storage/wal/record.rs`. Its checksums are valid for any payload.
fn record(offset: usize, length: u32, flushed: u32, payload: &[u8]) -> Vec<u8> {
    let checksum = |bytes: &[u8]| {
        let checksum =
            crc32c::crc32c_append(crc32c::crc32c(&1_u64.to_le_bytes()), &(offset as u64).to_le_bytes());
        crc32c::crc32c_append(checksum, bytes)
    };
    let mut header = length.to_le_bytes().to_vec();
    header.extend(checksum(payload).to_le_bytes());
    header.extend(flushed.to_le_bytes());
    header.extend(checksum(&header).to_le_bytes());
    header.extend(payload);
    header.resize(header.len().next_multiple_of(8), 0);
    header
}

/// Returns a random header payload for a segment. Most headers belong to `OWNER`, and some are corrupt.
fn segment_header(random: &mut SmallRng) -> Vec<u8> {
    let member = OWNER.member.0 + u64::from(random.random_ratio(1, 10));
    let numbers = [OWNER.cluster.0, member, 1, 1, 0];
    let mut payload: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
    if random.random_ratio(1, 4) {
        damage(&mut payload, random);
    }
    payload
}

fn payload(random: &mut SmallRng) -> Vec<u8> {
    let mut payload: Vec<u8> = [1_u64, 1, 1].iter().flat_map(|number| number.to_le_bytes()).collect();
    let count = random.random_range(0..4_u32);
    payload.extend(count.to_le_bytes());
    for index in 1..=u64::from(count) {
        payload.extend(index.to_le_bytes());
        payload.extend(1_u64.to_le_bytes());
        payload.push(0);
        payload.extend(20_u32.to_le_bytes());
        payload.extend([7; 20]);
    }
    if random.random() {
        damage(&mut payload, random);
    }
    payload
}

#[test]
fn any_segment_is_opened_or_refused() {
    in_own_process(|| {
        let mut random = SmallRng::seed_from_u64(2);
        let (mut opened, mut damaged, mut foreign) = (0, 0, 0);
        for _ in 0..4000 {
            let first = segment_header(&mut random);
            let mut file = record(0, u32::try_from(first.len()).expect("the payload is small"), 0, &first);
            for _ in 0..random.random_range(0..5) {
                let payload = payload(&mut random);
                let real_length = u32::try_from(payload.len()).expect("the payload is small");
                let lengths =
                    [real_length, real_length, real_length, 0, u32::MAX, u32::MAX - 1, u32::MAX / 2];
                let length = lengths[random.random_range(0..7)];
                let flushed = [0, 8, u32::MAX][random.random_range(0..3)];
                file.extend(record(file.len(), length, flushed, &payload));
            }
            file.resize(file.len() + random.random_range(0..3) * 64, 0);
            if random.random_ratio(1, 4) {
                damage(&mut file, &mut random);
            }
            let (disk, length) = (MemoryDisk::default(), file.len());
            disk.replace("0000000000000001.wal", file);
            let inspected = with_memory_limit(length, WAL_MEMORY_FACTOR, || wal::inspect(&disk, &mut |_| {}));
            inspected.expect("a damaged log can be inspected");
            let options = WalOptions { segment_bytes: 1024 };
            match with_memory_limit(length, WAL_MEMORY_FACTOR, || Wal::open(Arc::new(disk), OWNER, options)) {
                Ok(_) => opened += 1,
                Err(Error::Damaged { .. }) => damaged += 1,
                Err(Error::ForeignLog { found, expected, .. }) => {
                    assert!(found != OWNER && expected == OWNER, "{found}, {expected}");
                    foreign += 1;
                }
                Err(error) => panic!("{error}"),
            }
        }
        assert!(
            opened > 100 && damaged > 100 && foreign > 100,
            "{opened} opened, {damaged} damaged, {foreign} foreign"
        );
    });
}

fn number(random: &mut SmallRng) -> u64 {
    match random.random_range(0..8) {
        0 => i64::MAX as u64 - random.random_range(20..40),
        1 => random.random_range(0..u64::from(u32::MAX)),
        _ => random.random_range(0..12),
    }
}

/// Returns random WAL content with contiguous entries and ascending terms, because opening a WAL guarantees both.
fn content(random: &mut SmallRng) -> WalContent {
    let (first, mut term) = (number(random).max(1), number(random));
    let mut entries = Vec::new();
    for index in first..first + random.random_range(0..10) {
        term += random.random_range(0..2);
        let data = if random.random() { Bytes::new() } else { Bytes::from_static(b"no batch") };
        let kind = if random.random_ratio(1, 20) { random.random() } else { 0 };
        entries.push(WalEntry { index, term, kind, data });
    }
    let hard_state = HardState { term: number(random), vote: number(random), commit: number(random) };
    WalContent { hard_state, entries, ..WalContent::default() }
}

/// The network of a single member, which has no peers.
struct NoPeers;

impl Network for NoPeers {
    fn send(&mut self, message: Message) {
        panic!("a single member has sent {message:?}");
    }
}

/// Starts raft from a random WAL and a random applied position of the store. If the two match, the member must become
/// leader and commit every entry.
#[test]
fn any_wal_starts_a_member_or_is_refused() {
    let mut random = SmallRng::seed_from_u64(3);
    let metrics = Metrics::new(false);
    let (mut started, mut refused) = (0, 0);
    for _ in 0..3000 {
        let mut content = content(&mut random);
        let applied = LogPosition { index: LogIndex(number(&mut random)), term: Term(number(&mut random)) };
        if random.random_ratio(9, 10) {
            // Usually raise the WAL's term to the store's, because a lower term is rejected before any other check
            // runs.
            content.hard_state.term = content.hard_state.term.max(applied.term.0);
        }
        let last = content.entries.last().map_or(applied.index.0, |entry| entry.index);
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
        let (wal, _) = Wal::open(disk, OWNER, WalOptions { segment_bytes: 4096 }).expect("a new log opens");
        let members = Membership::new(vec![Member { id: 7, ..Member::default() }]);
        let Ok(log) = RaftLog::new(wal, content, applied, &members, metrics.log_timers()) else {
            refused += 1;
            continue;
        };
        let options = NodeOptions {
            id: MemberId(7),
            election_ticks: 10,
            heartbeat_ticks: 1,
            pre_vote: true,
            avoids_leading: false,
            applied: applied.index,
            members,
            seed: 1,
        };
        let mut node = Node::new(log, &options).expect("raft accepts a valid log");
        node.campaign_if_alone().expect("the member campaigns");
        let mut committed = applied.index.0;
        let mut has_invalid_change = false;
        while node.has_ready() && !has_invalid_change {
            match node.step(&mut NoPeers) {
                Ok(step) => {
                    for entry in step.committed {
                        assert_eq!(entry.position.index.0, committed + 1);
                        committed += 1;
                    }
                }
                // The random kind of an entry can be a membership change, but its data never is one.
                Err(consensus::Error::Change { .. }) => has_invalid_change = true,
                Err(error) => panic!("{error}"),
            }
        }
        if has_invalid_change {
            refused += 1;
            continue;
        }
        // The member has committed all WAL entries, plus the first entry of its new term.
        assert_eq!((node.is_leader(), committed), (true, last + 1));
        started += 1;
    }
    assert!(started > 300 && refused > 300, "{started} started, {refused} refused");
}
