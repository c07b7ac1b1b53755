//! Makes reads of sled's file fail while a member runs. The member must keep running, and find all rows after a
//! restart.

use std::collections::BTreeSet;
use std::path::Path;

use decklog::internal::wire::etcdserverpb::auth_client::AuthClient;
use decklog::internal::wire::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleListRequest, CompactionRequest, DefragmentRequest,
    PutRequest,
};
use futures_util::future::try_join_all;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use crate::crash::process::{Member, Process};
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::seeds::seed;
use crate::support::until::until;

/// The rows of these roles take 12 MB. They fit into their share of a memory limit of 256 MiB, but not of 64 MiB.
const ROLES: usize = 3000;
const NAME_BYTES: usize = 2000;
const ROLES_PER_BATCH: usize = 100;
const LIMITED_CACHE: &str = "do not fit into their share of the memory limit";
const PARTIAL_BATCH: &str = "a store batch was only partially written";

fn name(number: usize) -> String {
    format!("{number:04}{}", "r".repeat(NAME_BYTES))
}

/// Deletes those of the roles that exist, and adds the others.
async fn toggle(process: &Process, existing: &mut BTreeSet<String>, numbers: &[usize]) {
    let calls = numbers.iter().map(|number| {
        let (mut auth, name) = (AuthClient::new(process.channel.clone()), name(*number));
        let is_new = !existing.remove(&name) && existing.insert(name.clone());
        async move {
            match is_new {
                true => auth.role_add(AuthRoleAddRequest { name }).await.map(drop),
                false => auth.role_delete(AuthRoleDeleteRequest { role: name }).await.map(drop),
            }
        }
    });
    let done = try_join_all(calls).await;
    assert!(done.is_ok(), "{done:?}\n{}", process.log());
}

/// Picks roles from all of sled's pages. Three in four roles are never picked, so the rows keep most of their total
/// size.
fn some_roles(random: &mut StdRng) -> Vec<usize> {
    (0..ROLES).step_by(4).sample(random, ROLES_PER_BATCH)
}

async fn assert_roles(process: &Process, existing: &BTreeSet<String>) {
    let mut auth = AuthClient::new(process.channel.clone()).max_decoding_message_size(usize::MAX);
    let found = auth.role_list(AuthRoleListRequest {}).await.expect("listed").into_inner().roles;
    assert!(found.iter().eq(existing), "{} roles instead of {}", found.len(), existing.len());
}

#[tokio::test]
async fn a_failed_read_in_a_running_member_damages_nothing() {
    let test = "a_failed_read_in_a_running_member_damages_nothing";
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let Some(library) = library_or_skip(test, "bad_disk", temp_dir.path()) else { return };
    let mut random = StdRng::seed_from_u64(seed());
    let member = Member::new(&temp_dir.path().join("data"))
        .with_bad_disk(&library, temp_dir.path())
        .with_variable("DECKLOG_BAD_DISK_MET", temp_dir.path().join("met"))
        .with_variable("ETCD_BACKEND_BATCH_INTERVAL", "20ms");
    let with_memory = |limit: &str| member.with_variable("ETCD_MEMORY_LIMIT", limit);
    let existing = rows_that_fit_are_never_read(&with_memory("256MiB"), temp_dir.path(), &mut random).await;
    partial_batches_are_completed(&with_memory("64MiB"), temp_dir.path(), &mut random, existing).await;
}

/// Adds the roles, and changes some while all reads would fail. Returns the roles that exist afterwards.
async fn rows_that_fit_are_never_read(
    member: &Member,
    directory: &Path,
    random: &mut StdRng,
) -> BTreeSet<String> {
    let (mut process, mut existing) = (member.start().await, BTreeSet::new());
    for numbers in Vec::from_iter(0..ROLES).chunks(ROLES_PER_BATCH) {
        toggle(&process, &mut existing, numbers).await;
    }
    // Cover a new database, one that was opened at a restart, and the copy made by a defragmentation.
    for is_defragmented in [false, false, true] {
        if is_defragmented {
            process.maintenance().defragment(DefragmentRequest {}).await.expect("defragmented");
        }
        bad_disk::inject(directory, "read-error", "data/member/store/db-*/db");
        toggle(&process, &mut existing, &some_roles(random)).await;
        let ended = process.stop().await;
        assert!(ended.status.success() && !directory.join("met").exists(), "{}", ended.log);
        bad_disk::clear(directory);
        process = member.start().await;
        assert_roles(&process, &existing).await;
    }
    existing
}

/// Checks that no role is lost when sled's cache is limited and single reads fail at any time: before a batch, within
/// it, and during sled's garbage collection.
async fn partial_batches_are_completed(
    member: &Member,
    directory: &Path,
    random: &mut StdRng,
    mut existing: BTreeSet<String>,
) {
    let mut process = member.start().await;
    for is_killed in [true, false, true] {
        assert!(process.log().contains(LIMITED_CACHE), "{}", process.log());
        // A page has up to ten parts, and sled reads each with two calls. At a shorter interval, it is never readable.
        let fault = format!("one-read-error every {}", random.random_range(21..60));
        bad_disk::inject(directory, &fault, "data/member/store/db-*/db");
        until("several batches have met a failed read", async || {
            toggle(&process, &mut existing, &some_roles(random)).await;
            process.log().matches(PARTIAL_BATCH).count() >= 3
        })
        .await;
        if is_killed {
            // Until its rows are written again, the batch is only half on the disk. A kill then would be a second fault.
            bad_disk::clear(directory);
            wait_for_the_store(&process).await;
            process.kill();
        } else {
            let ended = process.stop().await;
            assert!(ended.status.success(), "{}", ended.log);
            bad_disk::clear(directory);
        }
        process = member.start().await;
        assert_roles(&process, &existing).await;
    }
}

/// Waits until the store has written all earlier batches, by requesting a physical compaction.
async fn wait_for_the_store(process: &Process) {
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    let revision =
        process.kv().put(put).await.expect("written").into_inner().header.expect("a header").revision;
    process.kv().compact(CompactionRequest { revision, physical: true }).await.expect("compacted");
}
