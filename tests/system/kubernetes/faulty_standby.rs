//! Tests that a Kubernetes API server is unaffected by a faulty standby.

use super::{ApiServer, CONFIG_MAPS, STEADY, Store, config_map};
use crate::cluster::standby::{REVISION, add_standby};
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::peers::peer_or_skip;
use crate::support::server::Server;
use crate::support::until::until;

const TEST: &str = "kubernetes_notices_no_fault_of_a_standby";

/// Creates and reads ConfigMaps. Each request must succeed at its first attempt.
fn check_requests(api: &ApiServer, fault: &str) {
    for number in 0..30 {
        let name = format!("{fault}-{number}");
        let (status, response) = api.request("POST", CONFIG_MAPS, &config_map(&name));
        assert_eq!((status, api.get(&format!("{CONFIG_MAPS}/{name}")).0), (201, 200), "{name}: {response}");
    }
    assert_eq!(api.get("/readyz").0, 200, "{fault}");
}

#[tokio::test]
async fn kubernetes_notices_no_fault_of_a_standby() {
    let [Some(api_server), Some(kubectl)] =
        &["kube-apiserver", "kubectl"].map(|name| peer_or_skip(TEST, name))
    else {
        return;
    };
    let store = Store::start_customized(|launch| launch.more_flags.push(STEADY.to_owned())).await;
    let api = ApiServer::start((api_server, kubectl), &store, &[]);
    api.wait_until_ready().await;
    until("the namespace exists", async || api.get("/api/v1/namespaces/default").0 == 200).await;
    let mut launch = add_standby(&store.members[0], &[]).await;
    let Some(library) = library_or_skip(TEST, "bad_disk", launch.folder.path()) else { return };
    launch.variables = bad_disk::variables(&library, launch.folder.path());

    let standby = Server::launch(launch.clone()).await;
    standby.signal("STOP");
    check_requests(&api, "frozen");
    drop(standby);
    check_requests(&api, "dead");
    for fault in ["hanging", "full"] {
        let standby = Server::launch(launch.clone()).await;
        bad_disk::inject(launch.folder.path(), fault, "data");
        check_requests(&api, fault);
        drop(standby);
        bad_disk::clear(launch.folder.path());
    }
    let (revision, mut standby) = (store.members[0].metric(REVISION), Server::launch(launch).await);
    assert!(standby.metric(REVISION) >= revision);
    assert!(standby.wait_for_log("all members have the same data").await, "{}", standby.launch.log());
}
