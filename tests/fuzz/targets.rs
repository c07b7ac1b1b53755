//! A target for each parser that this project has written. Any input must be accepted or refused without a panic.
//! Targets repair checksums and signatures, because a fuzzer cannot guess them.

mod bbolt;
mod blocks;
mod certificate_chains;
mod etcd_log;
mod etcd_streams;
mod header_blocks;
mod json_requests;
mod jwt;
mod kubernetes_objects;
mod log_records;
mod peer_frames;
mod pem_files;
mod snapshot_stream;
mod v2_requests;

#[path = "../support/objects.rs"]
mod objects;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use decklog::internal::command::{Batch, Kind};
use decklog::internal::ids::{LogIndex, LogPosition, Term};
use decklog::internal::pipeline::{Applier, Unobserved};
use decklog::internal::snapshot::{Error, Importer, IncomingSnapshot, ReceivedSnapshot, SnapshotSource};
use decklog::internal::state::{Keyspace, Membership, ReplicatedState, Tables};
use decklog::internal::storage::{MemoryStore, Store};
use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::log::{AuthChange, auth_change};
use prost::Message;

pub struct Target {
    pub name: &'static str,
    /// Valid inputs, from the writer of the format.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Returns whether the input was accepted.
    pub run: fn(&[u8]) -> bool,
}

pub const TARGETS: &[Target] = &[
    Target { name: "bbolt", seeds: bbolt::seeds, run: bbolt::run },
    Target { name: "blocks", seeds: blocks::seeds, run: blocks::run },
    Target { name: "certificate_chains", seeds: certificate_chains::seeds, run: certificate_chains::run },
    Target { name: "etcd_log", seeds: etcd_log::seeds, run: etcd_log::run },
    Target { name: "etcd_streams", seeds: etcd_streams::seeds, run: etcd_streams::run },
    Target { name: "header_blocks", seeds: header_blocks::seeds, run: header_blocks::run },
    Target { name: "json_requests", seeds: json_requests::seeds, run: json_requests::run },
    Target { name: "jwt", seeds: jwt::seeds, run: jwt::run },
    Target { name: "kubernetes_objects", seeds: kubernetes_objects::seeds, run: kubernetes_objects::run },
    Target { name: "log_records", seeds: log_records::seeds, run: log_records::run },
    Target { name: "peer_frames", seeds: peer_frames::seeds, run: peer_frames::run },
    Target { name: "pem_files", seeds: pem_files::seeds, run: pem_files::run },
    Target { name: "snapshot_stream", seeds: snapshot_stream::seeds, run: snapshot_stream::run },
    Target { name: "v2_requests", seeds: v2_requests::seeds, run: v2_requests::run },
];

/// Separates the parts of an input, such as pages or files. Unlike a length, it stays valid when a part grows.
const SEPARATOR: &[u8] = b"<next>";
const POSITION: LogPosition = LogPosition { index: LogIndex(9), term: Term(2) };

fn parts(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some(end) = input.windows(SEPARATOR.len()).position(|bytes| bytes == SEPARATOR) {
        parts.push(&input[..end]);
        input = &input[end + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

/// Removes trailing zeros, on which a fuzzer would waste most of its mutations.
fn without_padding(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

fn put(key: &str, value_bytes: usize, lease: i64) -> Kind {
    let (key, value) = (key.to_owned().into(), vec![b'v'; value_bytes].into());
    Kind::Put(pb::PutRequest { key, value, lease, ..Default::default() })
}

/// Commands that leave a row in every table.
fn commands() -> Vec<Kind> {
    let auth = |kind| Kind::Auth(AuthChange { kind: Some(kind) });
    let alarm = pb::AlarmRequest { action: 1, member_id: 7, alarm: pb::AlarmType::Nospace.into() };
    vec![
        Kind::LeaseGrant(pb::LeaseGrantRequest { id: 3, ttl: 60 }),
        put("a", 5, 0),
        put("a", 5, 3),
        put("b", 20, 0),
        Kind::Compact(pb::CompactionRequest { revision: 3, physical: false }),
        Kind::DeleteRange(pb::DeleteRangeRequest { key: "b".into(), ..Default::default() }),
        auth(auth_change::Kind::UserAdd(pb::AuthUserAddRequest { name: "u".into(), ..Default::default() })),
        auth(auth_change::Kind::RoleAdd(pb::AuthRoleAddRequest { name: "r".into() })),
        Kind::Alarm(alarm),
    ]
}

/// The data of a log entry.
fn entry(commands: Vec<Kind>) -> Bytes {
    let commands = commands.into_iter().map(Into::into).collect();
    Batch { proposer: 7, sequence: 1, commands }.encode_to_vec().into()
}

fn members() -> Membership {
    Membership::new(vec![pb::Member { id: 7, peer_ur_ls: vec!["http://a:1".into()], ..Default::default() }])
}

/// The state of a new cluster after these commands.
fn state_after(commands: Vec<Kind>) -> SnapshotSource {
    let keyspace = Keyspace::recover(Arc::new(MemoryStore::new())).expect("the store is empty").keyspace;
    let state = ReplicatedState { keyspace, tables: Tables::new(members()) };
    let mut applier = Applier::new(state, LogPosition { index: LogIndex(POSITION.index.0 - 1), ..POSITION });
    let results = applier.apply(POSITION, &entry(commands), &mut Unobserved).expect("the entry is valid");
    assert!(results.iter().all(Result::is_ok), "a command was refused");
    applier.publish();
    capture(&applier)
}

fn capture(applier: &Applier) -> SnapshotSource {
    applier.capture(Instant::now() + Duration::from_secs(600))
}

fn incoming_snapshot() -> IncomingSnapshot {
    let importer = Importer::new(|| Ok(Arc::new(MemoryStore::new()) as Arc<dyn Store>));
    importer.begin().expect("the importer is new")
}

fn receive(chunks: impl IntoIterator<Item = Bytes>) -> Result<ReceivedSnapshot, Error> {
    let mut incoming = incoming_snapshot();
    chunks.into_iter().try_for_each(|chunk| incoming.write(&chunk))?;
    incoming.finish()
}

/// Checks that a member that has accepted a snapshot can send its state on to a new member.
fn pass_on(received: ReceivedSnapshot) {
    let position = received.position();
    let applier = Applier::new(received.state, position);
    let chunks = capture(&applier).chunks().map(|chunk| chunk.expect("an accepted state can be sent"));
    receive(chunks).expect("an accepted state is accepted again");
}
