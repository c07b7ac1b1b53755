//! Tests that a member that was restored as a single-member cluster never serves its old data while the original
//! cluster still lists its host as a member.

use std::time::Duration;

use super::split_brain::FENCED;
use crate::cluster::doctor::{ctl, decklog};
use crate::cluster::members::{Cluster, Options};
use crate::cluster::network::Link;

#[tokio::test]
async fn a_member_restored_alone_waits_for_distant_initial_members() {
    let mut cluster = Cluster::start_with(3, Options::with_flags(&["--initial-cluster-state=auto"])).await;
    cluster.transfer_leadership_to(0).await;
    let file = cluster.work_dir(0).join("saved.db").display().to_string();
    ctl(&cluster.urls()[0], &format!("snapshot save {file}")).await;
    cluster.kill(2);
    cluster.delete_data(2);
    cluster.put_at(0, "later", "value").await;
    let (directory, url) = (cluster.data_dir(2), cluster.peer_url(2));
    let flags = format!("--name=m2 --initial-cluster=m2={url} --initial-advertise-peer-urls={url}");
    let restored =
        decklog(&format!("snapshot restore {file} --data-dir={} {flags}", directory.display())).await;
    assert_eq!(restored.code, Some(0), "{restored:?}");

    for peer in [0, 1] {
        cluster.network.set(2, peer, Link { delay: Duration::from_millis(300), ..Link::default() });
    }
    let _process = cluster.spawn(2);
    cluster.wait_for_log(2, FENCED).await;
    assert!(!cluster.log(2).contains("ready to serve client requests"), "{}", cluster.log(2));
}
