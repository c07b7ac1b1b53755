//! Single reads of sled's file fail at any moment of a running member: before a batch, within it, and while sled collects
//! its garbage. The member must continue, and its next start must find all rows.

use std::collections::BTreeSet;

use decklog::wire::etcdserverpb::auth_client::AuthClient;
use decklog::wire::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleListRequest, CompactionRequest, PutRequest,
};
use futures_util::future::try_join_all;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

use crate::crash::process::{Member, Process};
use crate::crash::seed;
use crate::support::libraries::library_or_skip;
use crate::support::until::until;
use crate::support::{bad_disk, turns};

/// The rows of these roles are several times as large as sled's cache, so that most batches read pages.
const ROLES: usize = 3000;
const NAME_BYTES: usize = 2000;
const ROLES_PER_BATCH: usize = 100;
const HALF_BATCH: &str = "a batch of the store has failed halfway";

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

#[tokio::test]
async fn a_failed_read_in_a_running_member_damages_nothing() {
    let test = "a_failed_read_in_a_running_member_damages_nothing";
    let folder = tempfile::tempdir().expect("a temporary folder");
    let Some(library) = library_or_skip(test, "bad_disk", folder.path()) else { return };
    let (_turn, mut random) = (turns::busy().await, StdRng::seed_from_u64(seed(test)));
    let member = Member::new(&folder.path().join("data"))
        .with_bad_disk(&library, folder.path())
        .with_variable("ETCD_MEMORY_LIMIT", "256MiB")
        .with_variable("ETCD_BACKEND_BATCH_INTERVAL", "20ms");
    let (mut process, mut existing) = (member.start().await, BTreeSet::new());
    for numbers in Vec::from_iter(0..ROLES).chunks(ROLES_PER_BATCH) {
        toggle(&process, &mut existing, numbers).await;
    }
    for is_killed in [true, false, true] {
        let fault = format!("one-read-error every {}", random.random_range(20..60));
        bad_disk::begin(folder.path(), &fault, "data/member/store/db-*/db");
        until("several batches have met a failed read", async || {
            toggle(&process, &mut existing, &(0..ROLES).choose_multiple(&mut random, ROLES_PER_BATCH)).await;
            process.log().matches(HALF_BATCH).count() >= 3
        })
        .await;
        if is_killed {
            // Until its rows are written again, the batch is only half on the disk. A kill then would be a second fault.
            bad_disk::end(folder.path());
            wait_for_the_store(&process).await;
            process.kill();
        } else {
            let ended = process.stop().await;
            assert!(ended.status.success(), "{}", ended.log);
            bad_disk::end(folder.path());
        }
        process = member.start().await;
        let mut auth = AuthClient::new(process.channel.clone()).max_decoding_message_size(usize::MAX);
        let found = auth.role_list(AuthRoleListRequest {}).await.expect("listed").into_inner().roles;
        assert!(found.iter().eq(&existing), "{} roles instead of {}", found.len(), existing.len());
    }
}

/// A physical compaction ends only after all earlier batches.
async fn wait_for_the_store(process: &Process) {
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    let revision =
        process.kv().put(put).await.expect("written").into_inner().header.expect("a header").revision;
    process.kv().compact(CompactionRequest { revision, physical: true }).await.expect("compacted");
}
