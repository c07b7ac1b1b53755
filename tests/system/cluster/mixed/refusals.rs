//! Tests that Decklog members of a mixed cluster notify each other of refused proposals, although etcd's protocol has
//! no such message.

use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use super::Mixed;
use crate::cluster::members::channel;
use crate::support::until::until;

/// A leader refuses proposals while it tries to transfer its leadership to a member that is down.
#[tokio::test]
async fn a_refused_proposal_is_repeated() {
    let Some(mut mixed) = Mixed::start("refusals in a mixed cluster", &[]).await else { return };
    for member in [0, 1] {
        mixed.cluster.stop(member).await;
        mixed.take_over(member).await;
    }
    let cluster = &mut mixed.cluster;
    cluster.transfer_leadership_to(0).await;
    cluster.kill(2);
    let refusals = || cluster.log(0).matches("refused proposals").count();
    until("a refused put succeeds", async || {
        cluster.transfer_leadership_to(0).await;
        let (before, mut leader) = (refusals(), MaintenanceClient::new(channel(&cluster.urls()[0])));
        let mut transfer = tonic::Request::new(pb::MoveLeaderRequest { target_id: cluster.id(2) });
        transfer.set_timeout(Duration::from_millis(200));
        leader.move_leader(transfer).await.expect_err("that member is down");
        let put = pb::PutRequest { key: "key".into(), ..Default::default() };
        KvClient::new(channel(&cluster.urls()[1])).put(put).await.is_ok() && refusals() > before
    })
    .await;
}
