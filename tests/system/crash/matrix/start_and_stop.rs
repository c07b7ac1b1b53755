//! Tests a single member whose disk fails during startup or shutdown.

use std::fs;
use std::os::unix::fs::symlink;

use super::contents::{Item, put};
use super::files;
use super::test_cluster::TestCluster;
use crate::support::libraries::library_or_skip;

fn inject_fault(cluster: &TestCluster, fault: &str, pattern: &str) {
    let lines = format!("{fault}\n{}", cluster.data(0).join(pattern).display());
    symlink(lines, cluster.file("fault", 0)).expect("the link is created");
}

/// sled takes a failed read of a segment for the end of its log, and erases the rest.
#[tokio::test]
async fn a_failed_read_during_a_start_erases_nothing() {
    let prepared = TestCluster::prepared(1).await;
    let Some(library) = library_or_skip("a failed read", "bad_disk", prepared.directory()) else { return };
    for number in 1..u32::MAX {
        let mut cluster = prepared.copy();
        cluster.library = Some(library.clone());
        inject_fault(&cluster, &format!("large-read-error {number}"), "member/store/db-*/db");
        cluster.start(0);
        println!("read {number} fails: {:?}", cluster.check(0).await);
        if !cluster.file("met", 0).exists() {
            assert!(number > 3, "the copy and both passes of sled read the file");
            return;
        }
        fs::remove_file(cluster.file("fault", 0)).expect("the fault ends");
        cluster.start_all().await;
    }
}

/// Stores of earlier releases have no row checksum to reveal the rows lost to a failed read, so startup must recover
/// them twice and compare.
#[tokio::test]
async fn a_store_without_a_checksum_is_recovered_twice() {
    let mut prepared = TestCluster::empty(1);
    let Some(library) = library_or_skip("a failed read", "bad_disk", prepared.directory()) else { return };
    prepared.flags = vec!["--backend-batch-interval=1ms".to_owned()];
    prepared.start_all().await;
    // The rows must reach sled's second segment, which begins at 4 MiB. sled itself notices the loss of its first.
    let database = files::matching(&prepared.data(0), &["member/store/db-*/db"]).remove(0);
    while database.metadata().expect("the file exists").len() < 4_400_000 {
        prepared.write(0, vec![put("filler", "x", 1000)]).await;
    }
    prepared.stop_all().await;
    for number in 1..u32::MAX {
        let mut cluster = prepared.copy();
        for marker in files::matching(&cluster.data(0), &["member/store/db-*/rows-are-summed*"]) {
            fs::remove_file(marker).expect("removed");
        }
        cluster.library = Some(library.clone());
        inject_fault(&cluster, &format!("large-read-error {number}"), "member/store/db-*/db");
        cluster.start(0);
        let is_noticed = cluster.check(0).await.is_err_and(|reason| reason.contains("gave different rows"));
        assert!(cluster.file("met", 0).exists(), "no failed read was noticed by the second recovery");
        if is_noticed {
            fs::remove_file(cluster.file("fault", 0)).expect("the fault ends");
            return cluster.start_all().await;
        }
    }
}

#[tokio::test]
async fn a_member_stops_although_its_store_waits_for_space() {
    let mut cluster = TestCluster::empty(1);
    let Some(library) = library_or_skip("a stop without space", "bad_disk", cluster.directory()) else {
        return;
    };
    (cluster.library, cluster.flags) = (Some(library), vec!["--memory-limit=256MiB".to_owned()]);
    cluster.start_all().await;
    // The deletions of these keys are more than the store's queue holds.
    let keys: Vec<_> = ('a'..='l').map(|letter| letter.to_string().repeat(1 << 20)).collect();
    for key in &keys {
        cluster.write(0, vec![put(key, "x", 1)]).await;
    }
    inject_fault(&cluster, "full", "member/store/blocks-*");
    let mut unacknowledged = 0;
    for pair in keys.chunks(2) {
        let deletions = pair.iter().map(|key| (Item::Key(key.clone()), None));
        unacknowledged += cluster.try_write(0, deletions.collect()).await.len();
    }
    assert!(unacknowledged > 0, "`apply` does not wait");
    cluster.stop(0).await;
    fs::remove_file(cluster.file("fault", 0)).expect("the fault ends");
    cluster.start(0);
    // All keys together are too large for one response.
    cluster.write(0, keys[2..].iter().map(|key| (Item::Key(key.clone()), None)).collect()).await;
    cluster.check(0).await.expect("the member serves");
}
