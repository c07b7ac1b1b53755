//! `decklog restore --into`: keys come back while the cluster runs.

use decklog::wire::etcdserverpb as pb;
use decklog::wire::etcdserverpb::kv_client::KvClient;
use decklog::wire::etcdserverpb::lease_client::LeaseClient;

use super::{Backup, put, state_of};

#[tokio::test]
async fn keys_come_back_as_new_writes() {
    let backup = Backup::in_folder();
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
        "new, stays            a/new\nKeys that are as they were: 1\n",
    ];
    undo(&["--dry-run"]).await.says(&difference).says(&["Nothing was written"]);
    assert_eq!(state_of(&server).await, before);

    undo(&[]).await.says(&difference).says(&["Keys put back: 2"]);
    let state = state_of(&server).await;
    assert_eq!(state.texts(), ["a/changed=new", "a/deleted=old", "a/leased=", "a/new=new", "a/same=old"]);
    assert!(state.pairs[1].create_revision > last);
    assert_eq!((state.pairs[2].lease, state.leases), (5, vec![(5, 900)]));

    undo(&["--overwrite"]).await.says(&["changed, to replace   a/changed", "Keys put back: 1"]);
    assert_eq!(state_of(&server).await.texts()[0], "a/changed=old");
    undo(&["--overwrite"]).await.says(&["Keys put back: 0"]);
}

/// The comparison reads the cluster in pages.
#[tokio::test]
async fn many_keys_come_back() {
    let backup = Backup::in_folder();
    let server = backup.serve(&[]).await;
    let puts = (0..1200).map(|number| put(&server, format!("{number:04}"), "value"));
    let good = futures_util::future::join_all(puts).await.into_iter().max().expect("some puts");
    let before = state_of(&server).await.texts();
    let request = pb::DeleteRangeRequest { key: "0100".into(), range_end: "0200".into(), prev_kv: false };
    KvClient::new(server.channel.clone()).delete_range(request).await.expect("deleted");
    backup.wait_until_saved(1, good).await;
    let flags = ["--revision", &good.to_string(), "--prefix=", "--into", &server.launch.client_url()];
    backup.restore(&flags).await.says(&["Keys that are as they were: 1100", "Keys put back: 100"]);
    assert_eq!(state_of(&server).await.texts(), before);
}
