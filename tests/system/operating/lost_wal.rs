//! Tests that a single member whose WAL is lost can continue from its store, but only with `--force-new-cluster`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use decklog::internal::ids::{ClusterId, MemberId};
use decklog::internal::storage::RealDisk;
use decklog::internal::wal::{Owner, Wal, WalOptions};

use super::{count_keys, put};
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::until;

const FORCE: &str = "--force-new-cluster";
const KEYS: i64 = 50;

/// Starts a server, and waits until it exits by itself.
async fn fail_to_start(launch: Launch) -> Launch {
    let mut server = Server::spawn(launch);
    until("the server ends", async || server.exit_report().is_some()).await;
    server.launch
}

fn remove(path: &Path) {
    fs::remove_dir_all(path).expect("the folder exists");
}

/// Creates an empty WAL for the member that `identity` (the contents of `decklog.json`) describes.
fn create_empty_wal(data: &Path, identity: &serde_json::Value) {
    let id = |field: &str| {
        let text = identity[field].as_str().expect("a text");
        u64::from_str_radix(text, 16).expect("an id")
    };
    let owner = Owner { member: MemberId(id("member")), cluster: ClusterId(id("cluster")) };
    let disk = Arc::new(RealDisk::new(&data.join("member/wal")).expect("the log is created"));
    drop(Wal::open(disk, owner, WalOptions::default()).expect("the log is created"));
}

async fn create_data() -> Launch {
    let server = Server::start(decklog_program(), &[]).await;
    for number in 0..KEYS {
        put(&server, &number.to_string()).await;
    }
    server.stop().await
}

#[tokio::test]
async fn store_is_served_without_the_wal() {
    let mut launch = create_data().await;
    let identity = |launch: &Launch| {
        let text =
            fs::read_to_string(launch.data_dir().join("member/decklog.json")).expect("the file exists");
        serde_json::from_str::<serde_json::Value>(&text).expect("valid JSON")
    };
    let before = identity(&launch);
    remove(&launch.data_dir().join("member/wal"));
    launch = fail_to_start(launch).await;
    let log = launch.log();
    assert!(log.contains("and with it this member's votes") && log.contains(FORCE), "{log}");
    // An interrupted startup leaves a WAL without records.
    create_empty_wal(&launch.data_dir(), &before);
    launch = fail_to_start(launch).await;
    assert!(launch.log().contains("it is empty, but the store holds the state after"), "{}", launch.log());
    launch.more_flags.push(FORCE.to_owned());
    let server = Server::launch(launch).await;
    assert!(server.launch.log().contains("the WAL was missing"), "{}", server.launch.log());
    assert_eq!(count_keys(&server).await, KEYS);
    put(&server, "after").await;
    launch = server.stop().await;
    let after = identity(&launch);
    assert_eq!((&before["member"], &before["cluster"]), (&after["member"], &after["cluster"]));
    assert_ne!(
        before["birth"], after["birth"],
        "a member that has lost its votes needs a new incarnation number"
    );
    launch.more_flags.pop();
    let server = Server::launch(launch).await;
    assert_eq!(count_keys(&server).await, KEYS + 1);
}

/// If a member that has lost both WAL and store started, an empty cluster would silently replace the old one.
#[tokio::test]
async fn member_without_wal_and_store_does_not_start() {
    let mut launch = create_data().await;
    remove(&launch.data_dir().join("member/wal"));
    remove(&launch.data_dir().join("member/store"));
    launch.more_flags.push(FORCE.to_owned());
    for _ in 0..2 {
        launch = fail_to_start(launch).await;
        let log = launch.log();
        assert!(log.contains("and with it this member's votes"), "{log}");
        launch.more_flags.clear();
    }
}
