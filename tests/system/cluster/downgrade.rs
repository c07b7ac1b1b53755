//! Tests etcd's downgrade requests in a cluster of Decklog members.

use decklog::internal::wire::etcdserverpb::DowngradeRequest;
use decklog::internal::wire::etcdserverpb::downgrade_request::DowngradeAction::{
    self, Cancel, Enable, Validate,
};
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::cluster::members::{Cluster, Options, channel};

#[tokio::test]
async fn a_downgrade_is_replicated_and_can_be_cancelled() {
    let cluster = Cluster::start_with(3, Options::default().steady()).await;
    let downgrade = async |member: usize, action: DowngradeAction| {
        let request = DowngradeRequest { action: action.into(), version: "3.6".to_owned() };
        let response = MaintenanceClient::new(channel(&cluster.urls()[member])).downgrade(request).await;
        response.map(|response| response.into_inner().version)
    };
    assert_eq!(downgrade(0, Validate).await.expect("a downgrade is possible"), "3.7");
    assert_eq!(downgrade(1, Enable).await.expect("the downgrade is enabled"), "3.7");
    cluster.wait_until_equal().await;
    for member in 0..3 {
        let info =
            cluster.status(member).await.downgrade_info.expect("every status has downgrade information");
        assert_eq!((info.enabled, info.target_version.as_str()), (true, "3.6.0"));
    }
    // Status can show the downgrade before the new format is on disk, but a later write is acknowledged only after that.
    cluster.put_at(2, "key", "value").await;
    assert_eq!(cluster.data_format(2), 6);
    let second_enable = downgrade(0, Enable).await.expect_err("a downgrade is in progress");
    assert_eq!(second_enable.message(), "etcdserver: cluster has a downgrade job in progress");
    downgrade(1, Cancel).await.expect("the downgrade is cancelled");
    let second_cancel = downgrade(0, Cancel).await.expect_err("no downgrade is in progress");
    assert_eq!(second_cancel.message(), "etcdserver: no inflight downgrade job");
}
