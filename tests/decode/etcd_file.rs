//! Tests the memory needed to read snapshots in etcd's file format.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use decklog::internal::command::{Batch, Kind};
use decklog::internal::ids::{LogIndex, LogPosition, Term};
use decklog::internal::pipeline::{Applier, Unobserved};
use decklog::internal::state::{Export, ReplicatedState, SnapshotStatus};
use decklog::internal::storage::MemoryStore;
use decklog::internal::wire::etcdserverpb::PutRequest;
use prost::Message;

use super::{in_own_process, with_memory_limit};

const KEYS: usize = 200;
const VALUE_BYTES: usize = 20_000;

/// Computing a snapshot's status must not keep each key's page in memory.
#[test]
fn status_needs_no_memory_for_values() {
    in_own_process(|| {
        let (state, _) = ReplicatedState::recover(Arc::new(MemoryStore::new())).expect("the store is empty");
        let mut member = Applier::new(state, LogPosition::default());
        for number in 0..KEYS {
            let (key, value) = (number.to_string().into(), vec![1; VALUE_BYTES].into());
            let commands = vec![Kind::Put(PutRequest { key, value, ..PutRequest::default() }).into()];
            let entry = Batch { commands, ..Batch::default() }.encode_to_vec().into();
            let position = LogPosition { index: LogIndex(number as u64 + 1), term: Term(1) };
            member.apply(position, &entry, &mut Unobserved).expect("the entry is valid");
        }
        member.publish();
        let export = Export::new(member.capture(Instant::now() + Duration::from_hours(1)));
        let mut bytes = export.layout().expect("the state is read").encode();
        let written = export.write(&mut |pages| {
            bytes.extend(pages);
            Ok(())
        });
        written.expect("the state is read");
        let file = tempfile::NamedTempFile::new().expect("a temporary file is created");
        fs::write(&file, bytes).expect("the file is written");
        let status = with_memory_limit(VALUE_BYTES, 10, || SnapshotStatus::of(file.path()));
        assert_eq!(status.expect("the file is valid").keys, KEYS);
    });
}
