//! Tests that members and `decklog move` request a full hash from etcd only when necessary, because etcd applies no
//! writes while it hashes its data.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;

use super::Mixed;
use crate::cluster::members::channel;
use crate::support::http_client;
use crate::support::until::until;

#[tokio::test]
async fn large_data_is_compared_without_pausing_etcd() {
    let Some(mut mixed) = Mixed::start("hashes in a mixed cluster", &[]).await else { return };
    for key in 0..18 {
        mixed.cluster.put_at(1, format!("key{key}"), vec![7; 1 << 20]).await;
    }
    mixed.cluster.stop(0).await;
    mixed.cluster.add_flags(0, &["--compact-hash-check-time=100ms"]);
    mixed.take_over(0).await;
    let (cluster, etcd) = (&mixed.cluster, &mixed.cluster.urls()[1]);
    cluster.wait_for_log(0, "\"check\":\"start\"").await;
    cluster.transfer_leadership_to(1).await;
    let port = etcd.rsplit(':').next().and_then(|port| port.parse().ok()).expect("the URL ends with a port");
    let hashes = || {
        let metrics = http_client::get(port, "/metrics").body;
        let line = metrics.lines().find(|line| line.starts_with("etcd_mvcc_hash_rev_duration_seconds_count"));
        line.expect("etcd counts its hashes").to_owned()
    };
    let before = hashes();

    until("the hashes of a compaction are compared", async || {
        let revision = cluster.put_at(1, "small", "").await;
        drop(KvClient::new(channel(etcd)).compact(pb::CompactionRequest { revision, physical: true }).await);
        cluster.log(0).contains("no member has a different compaction hash")
    })
    .await;
    let status = mixed.retry_move("status").await;
    assert!(status.contains("The data was not compared"), "{status}");
    assert!(!mixed.run_move("finish").await.0);
    assert_eq!(hashes(), before);

    // Advance the revision, because at a compaction's revision etcd would respond with its stored hash.
    cluster.put_at(1, "small", "").await;
    let status = mixed.retry_move("status --hash").await;
    assert!(!status.contains("not compared"), "{status}");
    assert_ne!(hashes(), before);
}
