//! A single member whose disk fails during its start or its stop.

use std::fs;
use std::os::unix::fs::symlink;

use super::contents::{Item, put};
use super::files;
use super::site::Site;
use crate::support::libraries::library_or_skip;

fn begin_fault(site: &Site, fault: &str, pattern: &str) {
    let lines = format!("{fault}\n{}", site.data(0).join(pattern).display());
    symlink(lines, site.file("fault", 0)).expect("the link is created");
}

/// sled takes a failed read of a segment for the end of its log, and erases the rest.
#[tokio::test]
async fn a_failed_read_during_a_start_erases_nothing() {
    let prepared = Site::prepared(1).await;
    let Some(library) = library_or_skip("a failed read", "bad_disk", prepared.folder()) else { return };
    for number in 1.. {
        let mut site = prepared.copy();
        site.library = Some(library.clone());
        begin_fault(&site, &format!("large-read-error {number}"), "member/store/db-*/db");
        site.start(0);
        println!("read {number} fails: {:?}", site.check(0).await);
        if !site.file("met", 0).exists() {
            assert!(number > 3, "the copy and both passes of sled read the file");
            return;
        }
        fs::remove_file(site.file("fault", 0)).expect("the fault ends");
        site.start_all().await;
    }
}

/// Stores of earlier releases have no sum that would reveal the rows that a failed read has cost.
#[tokio::test]
async fn a_store_without_a_sum_is_recovered_twice() {
    let mut prepared = Site::empty(1);
    let Some(library) = library_or_skip("a failed read", "bad_disk", prepared.folder()) else { return };
    prepared.flags = vec!["--backend-batch-interval=1ms".to_owned()];
    prepared.start_all().await;
    // The rows must reach sled's second segment, which begins at 4 MiB. sled itself notices the loss of its first.
    let database = files::matching(&prepared.data(0), &["member/store/db-*/db"]).remove(0);
    while database.metadata().expect("the file exists").len() < 4_400_000 {
        prepared.write(0, vec![put("filler", "x", 1000)]).await;
    }
    prepared.stop_all().await;
    for number in 1.. {
        let mut site = prepared.copy();
        for mark in files::matching(&site.data(0), &["member/store/db-*/rows-are-summed*"]) {
            fs::remove_file(mark).expect("removed");
        }
        site.library = Some(library.clone());
        begin_fault(&site, &format!("large-read-error {number}"), "member/store/db-*/db");
        site.start(0);
        let is_noticed = site.check(0).await.is_err_and(|reason| reason.contains("gave different rows"));
        assert!(site.file("met", 0).exists(), "no failed read was noticed by the second recovery");
        if is_noticed {
            fs::remove_file(site.file("fault", 0)).expect("the fault ends");
            return site.start_all().await;
        }
    }
}

#[tokio::test]
async fn a_member_stops_although_its_store_waits_for_space() {
    let mut site = Site::empty(1);
    let Some(library) = library_or_skip("a stop without space", "bad_disk", site.folder()) else { return };
    (site.library, site.flags) = (Some(library), vec!["--memory-limit=256MiB".to_owned()]);
    site.start_all().await;
    // The deletions of these keys are more than the store's queue holds.
    let keys: Vec<_> = ('a'..='l').map(|letter| letter.to_string().repeat(1 << 20)).collect();
    for key in &keys {
        site.write(0, vec![put(key, "x", 1)]).await;
    }
    begin_fault(&site, "full", "member/store/blocks-*");
    let mut unanswered = 0;
    for pair in keys.chunks(2) {
        let deletions = pair.iter().map(|key| (Item::Key(key.clone()), None));
        unanswered += site.try_write(0, deletions.collect()).await.len();
    }
    assert!(unanswered > 0, "`apply` does not wait");
    site.stop(0).await;
    fs::remove_file(site.file("fault", 0)).expect("the fault ends");
    site.start(0);
    // All keys together are too large for one response.
    site.write(0, keys[2..].iter().map(|key| (Item::Key(key.clone()), None)).collect()).await;
    site.check(0).await.expect("the member serves");
}
