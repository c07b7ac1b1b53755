//! Tests partial compactions, which leave some dropped changes (*leftovers*) on disk. Leftovers must never become
//! visible, and a *sweep*, which is a full compaction, must remove them all.

use std::collections::HashMap;

use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::test_member::{StoreLocation, TestMember};
use crate::state::command::Kind;
use crate::state::mvcc::{HashKv, Keyspace, Reader};
use crate::wire::etcdserverpb as pb;

const KEYS: usize = 200;

fn name(key: usize) -> bytes::Bytes {
    format!("key-{key:04}").into()
}

fn put(key: usize, bytes: usize) -> Kind {
    Kind::Put(pb::PutRequest { key: name(key), value: vec![7; bytes].into(), ..Default::default() })
}

fn delete(from: usize, to: usize) -> Kind {
    Kind::DeleteRange(pb::DeleteRangeRequest { key: name(from), range_end: name(to), ..Default::default() })
}

fn write(member: &mut TestMember, commands: impl IntoIterator<Item = Kind>) {
    assert!(member.apply(commands.into_iter().collect()).iter().all(Result::is_ok));
    member.publish();
}

fn request_compaction(member: &mut TestMember, physical: bool) {
    let revision = member.reader().revision().0;
    write(member, [Kind::Compact(pb::CompactionRequest { revision, physical })]);
}

/// Finishes all pending writes and compactions, and returns the number of compacted changes that are still in the
/// store.
fn leftovers(member: &mut TestMember) -> u64 {
    member.settle();
    member.start_due_sweep();
    member.settle();
    member.stored_revisions().len() as u64 - member.reader().snapshot().count_changes()
}

/// Returns a member whose store has five compacted changes that a partial compaction left on disk: one overwritten
/// value in each of five blocks.
fn with_leftovers(quota_bytes: Option<u64>) -> TestMember {
    let mut member = TestMember::new(StoreLocation::disk());
    member.allow_partial_compactions(quota_bytes);
    for (step, expected) in [(1, 0), (KEYS / 5, 5)] {
        write(&mut member, (0..KEYS).step_by(step).map(|key| put(key, 1000)));
        request_compaction(&mut member, false);
        assert_eq!(leftovers(&mut member), expected);
    }
    member
}

#[test]
fn changes_of_a_quarter_of_the_keys_cause_a_sweep() {
    for commands in [vec![put(1, 10); KEYS / 4], vec![delete(0, KEYS / 4), put(1, 10)]] {
        let mut member = with_leftovers(None);
        write(&mut member, commands);
        request_compaction(&mut member, false);
        assert_eq!(leftovers(&mut member), 0);
    }
}

#[test]
fn a_physical_compaction_sweeps_even_if_another_replaces_it() {
    let mut member = with_leftovers(None);
    for physical in [true, false] {
        write(&mut member, [put(1, 10)]);
        request_compaction(&mut member, physical);
    }
    assert_eq!(leftovers(&mut member), 0);
}

#[test]
fn reaching_half_of_the_quota_causes_a_sweep() {
    let mut member = with_leftovers(Some(600_000));
    write(&mut member, [put(KEYS, 100_000)]);
    assert_eq!(leftovers(&mut member), 0);
}

#[test]
fn a_restart_sweeps() {
    let mut member = with_leftovers(None);
    restart(&mut member);
    assert_eq!(leftovers(&mut member), 0);
}

/// The partial compaction leaves the key's first version in the store, but removes the second. The first version must
/// not be reported as the previous value of the third.
#[test]
fn a_leftover_is_not_the_previous_value_after_a_restart() {
    let mut member = with_leftovers(None);
    write(&mut member, [put(1, 20_000), put(1, 10)]);
    request_compaction(&mut member, false);
    assert_eq!(leftovers(&mut member), 6);
    member.restart();
    let snapshot = member.reader().snapshot();
    assert!(snapshot.previous(&name(1), snapshot.compacted()).expect("read").is_none());
}

fn restart(member: &mut TestMember) {
    let applied = member.restart();
    member.allow_partial_compactions(None);
    member.replay(applied);
}

/// A random history of writes, compactions and restarts. After each compaction step, it checks the state that a crash
/// would recover.
struct History {
    member: TestMember,
    random: SmallRng,
    /// The expected number of keys and their hash, by raft index.
    states: HashMap<u64, (u64, HashKv)>,
}

fn state_of(reader: &Reader) -> (u64, HashKv) {
    (reader.live_keys(), reader.hash_kv(0).expect("hashed"))
}

impl History {
    /// Returns a random put or deletion. Most changes affect the same few keys, so that a key is overwritten and
    /// deleted in different rounds.
    fn change(&mut self) -> Kind {
        let key = self.random.random_range(0..10) * (KEYS / 10);
        match self.random.random_range(0..8) {
            0..3 => delete(key, key + 1),
            3..6 => put(key, self.random.random_range(0..9000)),
            6 => put(KEYS, 40_000),
            _ => put(self.random.random_range(0..KEYS), 1000),
        }
    }

    fn round(&mut self) {
        let changes: Vec<_> = (0..self.random.random_range(1..6)).map(|_| self.change()).collect();
        write(&mut self.member, changes.into_iter().chain([put(KEYS, 10)]));
        // The put after the compaction keeps the compacted revision below the current one, so that `state_of` always
        // hashes the whole store.
        let revision = self.member.reader().revision().0;
        let compaction = pb::CompactionRequest { revision, physical: self.random.random_ratio(1, 5) };
        write(&mut self.member, [Kind::Compact(compaction), put(KEYS, 10)]);
        self.states.insert(self.member.entries() as u64, state_of(self.member.reader()));
        if self.random.random_ratio(4, 5) {
            self.member.persist(usize::MAX);
        }
        self.member.start_due_sweep();
        while self.member.is_compacting() && self.random.random_ratio(19, 20) {
            self.member.compact(self.random.random_range(1..80));
            self.check_recovery();
        }
        if self.random.random_ratio(1, 10) {
            restart(&mut self.member);
            assert_eq!(state_of(self.member.reader()), self.states[&(self.member.entries() as u64)]);
        }
    }

    fn check_recovery(&mut self) {
        let store = self.member.store();
        let expected = self.states[&store.applied().index.0];
        let recovered = Keyspace::recover(store).expect("recovered").keyspace;
        assert_eq!(state_of(&recovered.reader()), expected, "a crash would change the keys");
    }
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(8))]

    #[test]
    fn no_deleted_key_returns_after_a_crash(seed: u64) {
        let mut member = with_leftovers(None);
        write(&mut member, [put(KEYS, 10)]);
        member.settle();
        let states = HashMap::from([(member.entries() as u64, state_of(member.reader()))]);
        let mut history = History { member, random: SmallRng::seed_from_u64(seed), states };
        (0..25).for_each(|_| history.round());
        request_compaction(&mut history.member, true);
        assert_eq!(leftovers(&mut history.member), 0);
    }
}
