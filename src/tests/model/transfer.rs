//! Tests snapshot transfers between members. Both members keep writing and compacting during a transfer. The tests
//! install the snapshot in several ways, and also send corrupt chunks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use rand::RngExt;

use crate::base::ids::{FullRevision, LogPosition, Revision};
use crate::state::command::Kind;
use crate::state::members::Membership;
use crate::state::mvcc::meta_rows;
use crate::state::snapshot::{
    Chunks, Error, Importer, IncomingSnapshot, MAX_CHUNK_BYTES, ReceivedSnapshot, SnapshotVerifier,
};
use crate::storage::{MemoryStore, Store, StoredChange, TableWrite};
use crate::tests::model::checks::HeldSnapshot;
use crate::tests::model::naive::{NaiveModel, Pin};
use crate::tests::model::operations::OpGenerator;
use crate::tests::model::test_member::{StoreLocation, TestMember};
use crate::tests::seeds::seeds;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::etcdserverpb::{AlarmRequest, PutRequest};

/// The replicated state outside the key space.
#[derive(Debug, PartialEq)]
struct SmallTables {
    leases: Vec<TableWrite>,
    alarms: Vec<TableWrite>,
    members: Membership,
}

/// A snapshot that one member sends to another.
pub struct Transfer {
    /// The number of entries that the snapshot includes.
    pub entries: usize,
    chunks: Chunks,
    small_tables: SmallTables,
    follower: TestMember,
    follower_entries: usize,
    incoming: IncomingSnapshot,
    store: Option<Arc<MemoryStore>>,
}

impl Transfer {
    /// Starts sending a snapshot of `member` to a new follower that is behind it. `member` must have published all its
    /// entries. Returns `None` if it has no entries.
    pub fn start(member: &mut TestMember, ops: &mut OpGenerator) -> Option<Self> {
        let entries = member.entries();
        let follower_entries = ops.random.random_range(0..entries.max(1));
        let location =
            if ops.random.random_ratio(1, 8) { StoreLocation::disk() } else { StoreLocation::memory() };
        if entries == 0 {
            return None;
        }
        let capture = member.capture(Instant::now() + Duration::from_hours(1));
        let (leases, alarms, members) = member.small_tables();
        let follower = member.follower(location, follower_entries);
        let (importer, store) = follower.importer();
        let incoming = importer.begin().expect("the importer is free");
        assert!(matches!(importer.begin(), Err(Error::Busy)));
        let small_tables = SmallTables { leases, alarms, members };
        Some(Self {
            entries,
            chunks: capture.chunks(),
            small_tables,
            follower,
            follower_entries,
            incoming,
            store,
        })
    }

    /// Transfers a few chunks, while the receiver keeps writing, compacting and defragmenting its old store. Returns
    /// `true` after the last chunk.
    pub fn write_chunks(&mut self, ops: &mut OpGenerator) -> bool {
        match ops.random.random_range(0..4) {
            0 => self.follower.persist(ops.random.random_range(1..4)),
            1 => self.follower.compact(ops.random.random_range(1..20)),
            2 => self.follower.defragment(),
            _ => {}
        }
        for _ in 0..ops.random.random_range(0..3) {
            let Some(chunk) = self.chunks.next() else {
                return true;
            };
            let chunk = chunk.expect("the piece is read");
            assert!(chunk.len() <= MAX_CHUNK_BYTES);
            self.incoming.write(&chunk).expect("the piece is valid");
        }
        false
    }

    /// Installs the snapshot on the follower, and returns the follower. It restarts before the install, restarts
    /// halfway through it, or does not restart. In the last case, also returns an MVCC snapshot that was opened before
    /// the install.
    pub fn install(
        self,
        from: &TestMember,
        ops: &mut OpGenerator,
        pins: &[Pin],
    ) -> (TestMember, Option<(HeldSnapshot, Pin)>) {
        let Self { mut follower, small_tables, store, .. } = self;
        let received = self.incoming.finish().expect("the snapshot is complete");
        let found = SmallTables {
            leases: received.state.tables.leases.rows(),
            alarms: received.state.tables.alarms.rows(),
            members: Membership::clone(&received.members()),
        };
        assert_eq!(found, small_tables, "after entry {}", self.entries);
        follower.copy_log(from);
        match ops.random.random_range(0..3) {
            0 => follower.restart_after(received, store),
            1 => {
                let snapshot_position = received.position();
                drop(follower.install(received, store));
                follower.replay(self.entries);
                follower.restart_at(snapshot_position);
            }
            _ => {
                let held = HeldSnapshot::at(follower.reader(), pins[self.follower_entries]);
                follower.persist(ops.random.random_range(0..3));
                // Do not count the MVCC snapshot that a running compaction holds, because the install cancels that
                // compaction along with the old store.
                let open = follower.reader().open_snapshots() - usize::from(follower.is_compacting());
                let store_swap = follower.install(received, store);
                follower.persist_installed(&store_swap);
                assert_eq!(
                    follower.reader().open_snapshots(),
                    open,
                    "the install has changed the number of open snapshots"
                );
                return (follower, Some((held, pins[self.follower_entries])));
            }
        }
        (follower, None)
    }
}

/// Returns a member with a random history, and with values so large that its snapshot needs several chunks.
fn member_with_history(seed: u64) -> (TestMember, OpGenerator) {
    let mut ops = OpGenerator::new(seed, true);
    let (mut member, mut naive) = (TestMember::new(StoreLocation::memory()), NaiveModel::default());
    for number in 0..120 {
        let command = ops.command(&naive);
        drop(naive.apply(&command));
        member.apply(vec![command]);
        if number % 12 == 0 {
            disarm_alarms(&mut member);
            member.apply(vec![large_put(number)]);
        }
        if ops.random.random_ratio(1, 3) {
            member.publish();
            member.persist(2);
            member.compact(5);
        }
    }
    member.publish();
    (member, ops)
}

fn large_put(number: usize) -> Kind {
    let value = vec![b'v'; 250_000 + number].into();
    Kind::Put(PutRequest {
        key: format!("large{}", number % 60).into_bytes().into(),
        value,
        ..PutRequest::default()
    })
}

/// Deactivates all alarms, because an active alarm would reject the test's writes.
fn disarm_alarms(member: &mut TestMember) {
    for (member_id, alarm) in member.alarms() {
        let action = AlarmAction::Deactivate.into();
        member.apply(vec![Kind::Alarm(AlarmRequest { action, member_id, alarm })]);
    }
}

/// Writes a value that the next compaction removes.
fn put_superseded_value(member: &mut TestMember) {
    disarm_alarms(member);
    member.apply(vec![large_put(0), large_put(0)]);
    member.publish();
    member.settle();
}

fn chunks(member: &mut TestMember) -> Vec<Bytes> {
    let capture = member.capture(Instant::now() + Duration::from_hours(1));
    capture.chunks().map(|chunk| chunk.expect("the piece is read")).collect()
}

fn importer() -> (Importer, Arc<MemoryStore>) {
    let (importer, store) = TestMember::new(StoreLocation::memory()).importer();
    (importer, store.expect("a memory importer returns its store"))
}

fn receive(importer: &Importer, chunks: &[Bytes]) -> Result<ReceivedSnapshot, Error> {
    let mut incoming = importer.begin()?;
    for chunk in chunks {
        incoming.write(chunk)?;
    }
    incoming.finish()
}

/// Returns the payload of a snapshot's chunks, without the parts that may differ between members: the announced size,
/// and the checksum that covers it.
fn content(chunks: &[Bytes]) -> Vec<u8> {
    let mut content: Vec<u8> = chunks.iter().flat_map(|chunk| chunk.slice(16..)).collect();
    content[54..62].fill(0);
    content.truncate(content.len() - 4);
    content
}

/// A snapshot's content must not depend on how far a member's store writes and compactions have progressed.
#[test]
fn members_at_the_same_entry_send_equal_snapshots() {
    for seed in seeds(20) {
        let (mut member, mut ops) = member_with_history(seed);
        let mut other = member.follower(StoreLocation::memory(), member.entries());
        other.publish();
        let sent = content(&chunks(&mut member));
        assert!(sent == content(&chunks(&mut other)));
        for _ in 0..20 {
            other.persist(ops.random.random_range(1..9));
            other.compact(ops.random.random_range(1..9));
        }
        assert!(sent == content(&chunks(&mut other)));
        member.settle();
        assert!(sent == content(&chunks(&mut member)));
    }
}

#[test]
fn corrupt_chunks_are_rejected_and_discarded() {
    for seed in seeds(10) {
        let (mut member, mut ops) = member_with_history(seed);
        // Add enough live data that the snapshot has more than one chunk, whatever the random history has compacted.
        disarm_alarms(&mut member);
        member.apply((0..5).map(large_put).collect());
        member.publish();
        let sent = chunks(&mut member);
        assert!(sent.len() > 1);
        let (mut others, _) = member_with_history(seed.wrapping_add(1));
        let others = chunks(&mut others);
        let random = &mut ops.random;
        for kind in 0..60 {
            let mut wrong = sent.clone();
            let index = random.random_range(0..wrong.len());
            match kind % 6 {
                0 => wrong.truncate(index),
                1 => drop(wrong.remove(index)),
                2 => wrong.insert(index, wrong[index].clone()),
                3 => wrong[index] = wrong[index].slice(..random.random_range(0..wrong[index].len())),
                4 => wrong[index] = others[index.min(others.len() - 1)].clone(),
                _ => {
                    let mut chunk = wrong[index].to_vec();
                    let byte = random.random_range(0..chunk.len());
                    chunk[byte] ^= 1 << random.random_range(0..8);
                    wrong[index] = chunk.into();
                }
            }
            if wrong == sent {
                continue;
            }
            let (importer, store) = importer();
            let refused = receive(&importer, &wrong);
            assert!(matches!(refused, Err(Error::Damaged(_))), "kind {kind} at {index} of {}", sent.len());
            assert_eq!(store.applied().index.0, 0, "an incomplete snapshot has a log position");
            drop(importer.begin().expect("the next snapshot can be received"));
        }
        let (importer, store) = importer();
        let received = receive(&importer, &sent).expect("the original pieces are valid");
        assert_eq!(store.applied(), received.position());
        assert!(matches!(importer.begin(), Err(Error::Busy)), "two snapshots are received at once");
        drop(received);
        drop(importer.begin().expect("the next snapshot can be received"));
    }
}

/// Writes a snapshot at revision 2 with one pair, and with `stored` as the revision in its rows. Returns its error.
fn error_of<V: SnapshotVerifier>(
    mut incoming: IncomingSnapshot<V>,
    pair: &[u8],
    stored: i64,
) -> Option<String> {
    let rows = meta_rows(Revision(stored), None, None);
    incoming
        .begin_local(LogPosition::default(), (Revision(2), Revision(-1)), rows)
        .expect("the rows are written");
    let change = StoredChange { at: FullRevision::new(2, 0), tombstone: false, pair: pair.to_vec().into() };
    incoming.add(change).expect("the change is written");
    incoming.finish_local().err().map(|error| error.to_string())
}

#[test]
fn a_snapshot_without_an_index_gets_the_same_checks() {
    let valid = KeyValue {
        key: "key".into(),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        ..KeyValue::default()
    };
    for (pair, stored, is_valid) in [
        (valid.encode_to_vec(), 2, true),
        (valid.encode_to_vec(), 1, false),
        (valid.encode_to_vec(), 3, false),
        (KeyValue { version: 3, ..valid.clone() }.encode_to_vec(), 2, false),
        (KeyValue { lease: 7, ..valid.clone() }.encode_to_vec(), 2, false),
        (vec![0xff], 2, false),
    ] {
        let with_index = error_of(importer().0.begin().expect("it is idle"), &pair, stored);
        assert_eq!(with_index.is_none(), is_valid, "{with_index:?}");
        assert_eq!(
            error_of(importer().0.begin_without_index().expect("it is idle"), &pair, stored),
            with_index
        );
    }
}

/// The receiver can drop a snapshot before installing it. The dropped snapshot may block the next one only if the WAL
/// depends on it.
#[test]
fn a_dropped_snapshot_allows_the_next_one() {
    let (mut member, _) = member_with_history(1);
    let sent = chunks(&mut member);
    let (importer, _) = importer();
    drop(receive(&importer, &sent).expect("the snapshot is received"));
    let relied_on = receive(&importer, &sent).expect("the snapshot is received");
    relied_on.keep_files();
    drop(relied_on);
    assert!(matches!(importer.begin(), Err(Error::Busy)));
}

#[test]
fn a_compaction_waits_while_a_snapshot_is_sent() {
    for seed in seeds(20) {
        let (mut member, _) = member_with_history(seed);
        member.settle();
        put_superseded_value(&mut member);
        let before = member.stored_revisions();
        let [early, capture] = [(); 2].map(|()| member.capture(Instant::now() + Duration::from_hours(1)));
        let revision = member.reader().revision().0;
        member.publish_compaction(revision);
        // Read the expected snapshot only after the compaction is published, because the new compaction may displace
        // the oldest of the ten compaction hashes that a snapshot carries.
        let expected: Vec<_> = early.chunks().map(|chunk| chunk.expect("the piece is read")).collect();
        member.persist(usize::MAX);
        for _ in 0..50 {
            member.compact(10);
        }
        assert_eq!(member.stored_revisions(), before, "the compaction did not wait for the snapshot");
        let found: Vec<_> = capture.chunks().map(|chunk| chunk.expect("the piece is read")).collect();
        assert!(found == expected);
        member.settle();
        assert!(
            member.stored_revisions().len() < before.len(),
            "the compaction did not continue after the snapshot"
        );
    }
}

/// Guards against this bug: on a slow link, a snapshot transfer expired and restarted forever, although nothing had
/// been compacted.
#[test]
fn an_expired_snapshot_is_complete_without_a_newer_compaction() {
    let (mut member, _) = member_with_history(2);
    let late = member.capture(Instant::now()).chunks();
    put_superseded_value(&mut member);
    assert!(late.collect::<Result<Vec<_>, _>>().is_ok());
}

#[test]
fn an_expired_snapshot_does_not_block_compactions() {
    let (mut member, _) = member_with_history(2);
    put_superseded_value(&mut member);
    let before = member.stored_revisions().len();
    let mut late = member.capture(Instant::now()).chunks();
    let revision = member.reader().revision().0;
    member.publish_compaction(revision);
    member.settle();
    assert!(member.stored_revisions().len() < before, "the compaction waited for the expired snapshot");
    let error = late.find_map(Result::err).expect("an expired snapshot is incomplete");
    assert!(matches!(error, Error::Expired), "{error}");
    assert!(late.next().is_none(), "more pieces follow after the error");
}
