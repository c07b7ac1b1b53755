//! Tests alarms that belong to a member that has been removed from the cluster.

use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{AlarmRequest, AlarmType};

use crate::cluster::members::{Cluster, Options, channel};
use crate::cluster::membership::remove_member;
use crate::support::until::until;

#[tokio::test]
async fn nospace_does_not_outlive_its_member() {
    let options = Options::with_flags(&["--strict-reconfig-check=false", "--clear-nospace-alarm"]);
    let mut cluster = Cluster::start_with(3, options.steady()).await;
    let id = async |member| cluster.status(member).await.header.expect("a header").member_id;
    let (leader_id, killed_id) = (id(0).await, id(2).await);
    cluster.transfer_leadership_to(0).await;
    cluster.kill(2);
    let client = MaintenanceClient::new(channel(&cluster.urls()[0]));
    let alarm = async |action: AlarmAction, member_id| -> Vec<u64> {
        let request = AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Nospace.into() };
        let response = client.clone().alarm(request).await.expect("the leader answers").into_inner();
        response.alarms.iter().map(|alarm| alarm.member_id).collect()
    };
    alarm(AlarmAction::Activate, killed_id).await;
    alarm(AlarmAction::Activate, leader_id).await;
    until("only the absent member has an alarm", async || alarm(AlarmAction::Get, 0).await == [killed_id])
        .await;
    remove_member(&cluster, 0, killed_id).await.expect("the member is removed");
    until("its alarm ends", async || alarm(AlarmAction::Get, 0).await.is_empty()).await;
    cluster.put_at(1, "key", "value").await;
}
