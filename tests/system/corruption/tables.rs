//! Members with the same keys, but other leases, users or roles.

use super::*;
use crate::cluster::releases::released_program;

/// The wrong snapshot follows the right one after this command.
async fn planted_by(command: &str) -> Planted {
    let (planted, server) =
        (Planted::without_snapshots(), Server::start(decklog_program(), &["--bcrypt-cost=4"]).await);
    let endpoints = format!("--endpoints={}", server.launch.client_url());
    let ctl =
        |words: &str| run(Command::new(decklog_program()).args(["ctl", &endpoints]).args(words.split(' ')));
    ["put a same", "role add reader", "user add ann:secret"].into_iter().for_each(ctl);
    planted.save(&server, "right");
    ctl(command);
    planted.save(&server, "wrong");
    planted
}

#[tokio::test]
async fn a_compaction_reveals_another_lease() {
    let planted = planted_by("lease grant 3600").await;
    let servers = start_all(&planted.three(&["--compact-hash-check-time=100ms", STEADY])).await;
    compact(&servers[0], put(&servers[0], "d", "new").await.expect("the key is put")).await;
    assert_eq!(first_alarms(&servers[0]).await, [id(&servers[2]).await]);
}

#[tokio::test]
async fn the_periodic_check_reveals_another_permission() {
    let planted = planted_by("role grant-permission reader read a").await;
    let launches = planted.three(&[PERIODIC]);
    let servers = start_all(&launches[..2]).await;
    let wrong = Server::launch(launches[2].clone()).await;
    assert_eq!(first_alarms(&servers[0]).await, [id(&wrong).await]);
}

#[tokio::test]
async fn a_member_with_another_user_does_not_start() {
    let planted = planted_by("user grant-role ann reader").await;
    let launches = planted.three(&[AT_START]);
    let servers = start_all(&launches[..2]).await;
    assert_stops(Server::begin(launches[2].clone())).await;
    assert_eq!(alarms(&servers[0]).await, [0; 0]);
}

#[tokio::test]
async fn the_alarm_waits_for_an_upgraded_majority() {
    let planted = planted_by("lease grant 3600").await;
    let Some(program) = released_program("f7bf632", planted.folder.path()) else { return };
    let launches = planted.three(&[PERIODIC]);
    let earlier = Launch { program, ..launches[1].clone() };
    let mut servers = start_all(&[launches[0].clone(), earlier]).await;
    let target = id(&servers[0]).await;
    servers.push(Server::launch(launches[2].clone()).await);
    until("the difference is seen", async || {
        drop(try_transfer(servers[1].channel.clone(), target).await);
        checks(&servers, "periodic", "different") > 1.0
    })
    .await;
    assert_eq!(alarms(&servers[0]).await, [0; 0]);
}
