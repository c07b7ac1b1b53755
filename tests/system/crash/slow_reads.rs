//! A disk on which one pass over the store takes longer than the time between two compactions.

use decklog::internal::wire::etcdserverpb::{CompactionRequest, HashKvRequest, PutRequest};

use crate::crash::process::Member;
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::until::until;

#[tokio::test]
async fn hash_completes_despite_frequent_compactions() {
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let Some(library) = library_or_skip("slow reads", "bad_disk", temp_dir.path()) else { return };
    let member = Member::new(&temp_dir.path().join("data"));
    let put = |key: u8| PutRequest {
        key: vec![key].into(),
        value: vec![7; 30_000].into(),
        ..PutRequest::default()
    };
    let mut process = member.start().await;
    for key in 0..100 {
        process.kv().put(put(key)).await.expect("written");
    }
    process.stop().await;
    bad_disk::inject(temp_dir.path(), "slow-read", "data/member/store/blocks-0");
    let process = member.with_bad_disk(&library, temp_dir.path()).start().await;
    let mut maintenance = process.maintenance();
    let hashing = tokio::spawn(async move { maintenance.hash_kv(HashKvRequest { revision: 0 }).await });
    until("the hash ends", async || {
        let written = process.kv().put(put(99)).await.expect("written").into_inner();
        let revision = written.header.expect("the response has a header").revision;
        process.kv().compact(CompactionRequest { revision, physical: false }).await.expect("compacted");
        hashing.is_finished()
    })
    .await;
    let found = hashing.await.expect("the task ends").expect("hashed").into_inner();

    // A reference member replays the same history, and is hashed while idle.
    let reference = Member::new(&temp_dir.path().join("twin")).start().await;
    for revision in 2..=found.hash_revision {
        reference.kv().put(put((revision - 2).min(99) as u8)).await.expect("written");
        if revision == found.compact_revision {
            reference.kv().compact(CompactionRequest { revision, physical: true }).await.expect("compacted");
        }
    }
    let expected = reference.maintenance().hash_kv(HashKvRequest { revision: 0 }).await.expect("hashed");
    assert_eq!(found.hash, expected.into_inner().hash);
}
