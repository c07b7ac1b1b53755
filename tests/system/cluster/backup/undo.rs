//! Tests of `decklog restore --into`, which restores keys into a running cluster.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use serde_json::json;

use super::{Backup, put, state_of};
use crate::support::server::{Server, decklog_program};

#[tokio::test]
async fn keys_come_back_as_new_writes() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let (mut kv, mut leases) =
        (KvClient::new(server.channel.clone()), LeaseClient::new(server.channel.clone()));
    leases.lease_grant(pb::LeaseGrantRequest { id: 5, ttl: 900 }).await.expect("granted");
    kv.put(pb::PutRequest { key: "a/leased".into(), lease: 5, ..Default::default() }).await.expect("put");
    let mut good = 0;
    for key in ["a/changed", "a/deleted", "a/same", "b/deleted"] {
        good = put(&server, key, "old").await;
    }
    leases.lease_revoke(pb::LeaseRevokeRequest { id: 5 }).await.expect("revoked");
    for key in ["a/deleted", "b/deleted"] {
        kv.delete_range(pb::DeleteRangeRequest { key: key.into(), ..Default::default() })
            .await
            .expect("deleted");
    }
    put(&server, "a/changed", "new").await;
    let last = put(&server, "a/new", "new").await;
    backup.wait_until_saved(1, last).await;
    let (good, url) = (good.to_string(), server.launch.client_url());
    let undo = async |more: &[&str]| {
        backup
            .restore(&[&["--revision", &good, "--prefix=a/", "--prefix=a/s", "--into", &url], more].concat())
            .await
    };

    let before = state_of(&server).await;
    let difference = [
        "changed, stays        a/changed\ndeleted, to put back  a/deleted\ndeleted, to put back  a/leased\n",
        "new, stays            a/new\nUnchanged keys: 1\n",
    ];
    undo(&["--dry-run"]).await.succeeds_with(&difference).succeeds_with(&["Nothing was written"]);
    assert_eq!(state_of(&server).await, before);

    undo(&[]).await.succeeds_with(&difference).succeeds_with(&["Keys restored: 2"]);
    let state = state_of(&server).await;
    assert_eq!(state.texts(), ["a/changed=new", "a/deleted=old", "a/leased=", "a/new=new", "a/same=old"]);
    assert!(state.pairs[1].create_revision > last);
    assert_eq!((state.pairs[2].lease, state.leases), (5, vec![(5, 900)]));

    undo(&["--overwrite"]).await.succeeds_with(&["changed, to replace   a/changed", "Keys restored: 1"]);
    assert_eq!(state_of(&server).await.texts()[0], "a/changed=old");
    undo(&["--overwrite"]).await.succeeds_with(&["Keys restored: 0"]);
}

#[tokio::test]
async fn a_stopped_backup_overwrites_nothing_by_default() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    backup.wait_until_saved(1, put(&server, "key", "old").await).await;
    server.stop().await;
    let server = Server::start(decklog_program(), &[]).await;
    put(&server, "key", "old").await;
    put(&server, "key", "new").await;
    let url = server.launch.client_url();
    let undo = async |more: &[&str]| backup.restore(&[&["--overwrite", "--into", &url], more].concat()).await;
    undo(&["--prefix=key"]).await.fails_with(&["newer than the end of the backup", "--revision 2"]);
    undo(&["--prefix=kay"]).await.fails_with(&[r#"no key with the prefix "kay""#]);
    assert_eq!(state_of(&server).await.texts(), ["key=new"]);
    undo(&["--prefix=key", "--revision=2"]).await.succeeds_with(&["Keys restored: 1"]);
}

/// Uses enough keys that the comparison with the backup reads the cluster in several pages.
#[tokio::test]
async fn many_keys_come_back() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let puts = (0..1200).map(|number| put(&server, format!("{number:04}"), "value"));
    let good = futures_util::future::join_all(puts).await.into_iter().max().expect("some puts");
    let before = state_of(&server).await.texts();
    let request = pb::DeleteRangeRequest { key: "0100".into(), range_end: "0200".into(), prev_kv: false };
    KvClient::new(server.channel.clone()).delete_range(request).await.expect("deleted");
    backup.wait_until_saved(1, good).await;
    let flags = ["--revision", &good.to_string(), "--prefix=", "--into", &server.launch.client_url()];
    backup.restore(&flags).await.succeeds_with(&["Unchanged keys: 1100", "Keys restored: 100"]);
    assert_eq!(state_of(&server).await.texts(), before);
}

/// A restoring write includes a comparison, which makes the request larger, so a value that once fitted is rejected.
#[tokio::test]
async fn a_refused_key_stops_no_other() {
    let backup = Backup::in_dir();
    let server = backup.serve(&["--max-request-bytes=10000"]).await;
    let (mut kv, mut leases) =
        (KvClient::new(server.channel.clone()), LeaseClient::new(server.channel.clone()));
    let large = "a-large-key".repeat(50);
    for (id, key, bytes) in [(5, large.as_str(), 9200), (6, "a-leased-key", 1)] {
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 900 }).await.expect("granted");
        let (key, value) = (key.to_owned().into(), vec![b'x'; bytes].into());
        kv.put(pb::PutRequest { key, value, lease: id, ..Default::default() }).await.expect("put");
    }
    let puts = (0..100).map(|number| put(&server, format!("{number:04}"), "value"));
    futures_util::future::join_all(puts).await;
    let good = put(&server, "z", "value").await;
    let all = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
    kv.delete_range(all).await.expect("deleted");
    for id in [5, 6] {
        leases.lease_revoke(pb::LeaseRevokeRequest { id }).await.expect("revoked");
    }
    backup.wait_until_saved(1, good + 1).await;

    let flags = ["--revision", &good.to_string(), "--prefix=", "--into", &server.launch.client_url()];
    let refused = format!("refused               {large}: etcdserver: request is too large");
    backup.restore(&flags).await.fails_with(&[&refused, "Keys restored: 102", "--max-request-bytes"]);
    let state = state_of(&server).await;
    // A lease is granted only when its key is restored, which happens after the keys without a lease.
    assert_eq!((state.pairs.len(), state.leases), (102, vec![(6, 900)]));
    assert_eq!(state.pairs.iter().max_by_key(|pair| pair.mod_revision).expect("some keys").lease, 6);
}

/// If these flags were ignored, a snapshot that was meant for one prefix would contain all keys, including secrets.
#[tokio::test]
async fn other_outputs_refuse_the_flags_of_an_undo() {
    let backup = Backup::in_dir();
    for output in ["--data-dir=out", "--to-snapshot=out", "--name=out"] {
        for flag in [
            "--prefix=a/",
            "--only=a",
            "--namespace=a",
            "--entry=1",
            "--overwrite",
            "--to-manifests=file",
            "--bypass-api-server",
            "--discovery-srv=example.invalid",
        ] {
            let name = flag.split('=').next().expect("a name");
            backup.restore(&[output, flag]).await.fails_with(&["cannot be used with", name]);
        }
    }
}

#[tokio::test]
async fn an_undo_without_keys_fails_and_suggests_a_revision() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "/shop/a", "value").await;
    let request = pb::DeleteRangeRequest { key: "/shop/a".into(), ..Default::default() };
    KvClient::new(server.channel.clone()).delete_range(request).await.expect("deleted");
    backup.wait_until_saved(1, put(&server, "other", "value").await).await;
    let url = server.launch.client_url();
    let undo = async |more: &[&str]| backup.restore(&[&["--into", &url], more].concat()).await;
    undo(&["--prefix=/shop/"]).await.fails_with(&["--revision 2."]);
    undo(&["--prefix=/shop/", "--revision=3"]).await.fails_with(&["--revision 2."]);
    undo(&["--only=/shop/a"]).await.fails_with(&[r#"no key "/shop/a""#, "--revision 2."]);
    undo(&["--namespace=shop"]).await.fails_with(&["no namespace \"shop\""]);
    undo(&["--only=/shop/a", "--revision=2", "--dry-run"]).await.succeeds_with(&["Keys to restore: 1"]);
    undo(&["--prefix=/shop/*", "--revision=2"]).await.fails_with(&["do not support wildcards"]);
    // One flag that matches nothing fails the whole command, which then writes nothing.
    undo(&["--prefix=/shop/", "--prefix=/ship/", "--revision=2"]).await.fails_with(&[r#"prefix "/ship/""#]);
    undo(&["--only=/shop/a", "--only=typo", "--revision=2"]).await.fails_with(&[r#"no key "typo""#]);
    undo(&["--only=other", "--only=/shop/a"]).await.fails_with(&[r#"no key "/shop/a""#, "--revision 2."]);
    // The deletion of a key that another flag selects does not explain the typo.
    undo(&["--only=typo", "--only=/shop/a"]).await.fails_with(&["--only matches an exact key"]);
    undo(&["--prefix=/shop/", "--revision=2"]).await.succeeds_with(&["Keys restored: 1"]);
    undo(&["--prefix=/shop/", "--revision=2"]).await.succeeds_with(&["Keys restored: 0"]);
}

#[tokio::test]
async fn the_suggested_revision_precedes_the_deletion_timestamp() {
    const KEY: &str = "/registry/namespaces/shop";
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    let namespace =
        |metadata| json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }).to_string();
    put(&server, KEY, namespace(json!({ "name": "shop" }))).await;
    put(&server, "other", "value").await;
    for _ in 0..2 {
        put(&server, KEY, namespace(json!({ "name": "shop", "deletionTimestamp": "2026-01-01T00:00:00Z" })))
            .await;
    }
    backup.wait_until_saved(1, 5).await;
    let replace =
        async |flags: &[&str]| backup.restore(&[&["--namespace=shop", "--overwrite"], flags].concat()).await;
    replace(&["--revision=3", "--to-manifests=-"]).await.fails_with(&["a replacement cannot cancel that"]);
    // The suggested command must not pick the end of the backup, which may be stale.
    replace(&["--into", &server.launch.client_url()])
        .await
        .fails_with(&["backup --namespace=shop --overwrite --to"]);
    replace(&["--to-manifests=-"]).await.fails_with(&["choose --revision or --time"]);
    let request = pb::DeleteRangeRequest { key: KEY.into(), ..Default::default() };
    KvClient::new(server.channel.clone()).delete_range(request).await.expect("deleted");
    backup.wait_until_saved(1, 6).await;
    let undo = async |more: &[&str]| backup.restore(&[&["--to-manifests=-"], more].concat()).await;
    undo(&["--only", KEY]).await.fails_with(&["--revision 3."]);
    undo(&["--namespace=shop"]).await.fails_with(&["--revision 3."]);
    undo(&["--only", KEY, "--revision=5"]).await.fails_with(&["has been terminating since"]);
    undo(&["--namespace=shop", "--revision=5"]).await.fails_with(&["try --revision 3,"]);
    undo(&["--namespace=shop", "--revision=3"]).await.succeeds_with(&["Objects written: 1"]);
}

#[tokio::test]
async fn a_time_after_a_recovery_needs_no_timeline() {
    let backup = Backup::in_dir();
    let mut launch = backup.launch(&[]);
    let mut times = Vec::new();
    for timeline in 1..=3 {
        if timeline > 1 {
            std::fs::remove_dir_all(launch.data_dir()).expect("the data exists");
            backup.restore_member(&launch, &[]).await.succeeds_with(&["Restored "]);
        }
        let server = Server::launch(launch).await;
        backup.wait_until_saved(timeline, put(&server, "key", "good").await).await;
        times.push(jiff::Timestamp::now().to_string());
        backup.wait_until_saved(timeline, put(&server, "key", "bad").await).await;
        launch = server.stop().await;
    }
    for (timeline, time) in (1..).zip(&times) {
        backup
            .restore(&["--time", time, "--dry-run"])
            .await
            .succeeds_with(&[&format!(", timeline {timeline}, keys: 1")]);
    }

    // A cluster that started empty supersedes no earlier timeline, so a time is ambiguous again.
    let unrelated = backup.serve_unrelated().await;
    backup.wait_until_saved(4, put(&unrelated, "key", "other").await).await;
    let time = jiff::Timestamp::now().to_string();
    backup.wait_until_saved(4, put(&unrelated, "key", "later").await).await;
    backup.restore(&["--time", &time, "--dry-run"]).await.fails_with(&["choose one with --timeline"]);
}
