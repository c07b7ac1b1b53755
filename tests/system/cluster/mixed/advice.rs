//! Tests that `decklog move` reports each obstacle to a migration before any member stops, and that its advice works.

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::downgrade_request::DowngradeAction;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;

use super::{Mixed, decklog, etcd_3_5_or_skip};
use crate::cluster::elections::STEADY;
use crate::cluster::members::{Cluster, Options, channel, retry_until_ok};
use crate::cluster::membership::{add_member, cluster_client};
use crate::cluster::tls::use_https;
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::until::{until, wait_for};

/// Repeats a command until it succeeds or fails as `succeeds` specifies, and its output contains `text`.
async fn expect(endpoints: &[String], args: &str, succeeds: bool, text: &str) {
    let (line, mut seen) = (format!("{args} --endpoints {}", endpoints.join(",")), (false, String::new()));
    let outcome = wait_for(async || {
        seen = decklog(&line.split(' ').collect::<Vec<_>>()).await;
        (seen.0 == succeeds && seen.1.contains(text)).then_some(())
    });
    assert!(outcome.await.is_some(), "decklog {args} does not say {text:?}: {seen:?}");
}

#[tokio::test]
async fn the_check_finds_v2_data_and_downgrades() {
    let Some(etcd) = etcd_3_5_or_skip("the check of etcd 3.5") else { return };
    let mut mixed = Mixed::start_unchecked(etcd, 3, &[STEADY]).await;
    let urls = mixed.cluster.urls().to_vec();
    expect(&urls, "move check", true, "cannot detect v2 data").await;

    for (action, can_mix, text) in [
        (DowngradeAction::Enable, false, "a downgrade is enabled: "),
        (DowngradeAction::Cancel, true, "supports zero-downtime"),
    ] {
        let request = pb::DowngradeRequest { action: action.into(), version: "3.4".into() };
        // etcd 3.5 applies the request, but never responds to it.
        let call = MaintenanceClient::new(channel(&urls[0]));
        let call = tokio::spawn(async move { call.clone().downgrade(request).await });
        expect(&urls, "move check", can_mix, text).await;
        call.abort();
    }

    mixed.cluster.stop(2).await;
    mixed.cluster.add_flags(2, &["--enable-v2"]);
    let port = mixed.cluster.launch_of_stopped(2).client_port;
    mixed.cluster.launch(2).await;
    expect(&urls, "move check", false, "member m2 serves the v2 API").await;
    let put = tokio::task::spawn_blocking(move || http_client::send(port, "PUT", "/v2/keys/old?value=1"));
    assert_eq!(put.await.expect("no panic").status, 201);
    expect(&urls, "move check", false, "member m2 has v2 API data, such as \"/old\"").await;
}

/// In the oldest etcd, updating a learner makes it a voter in the member list, although raft still treats it as a
/// learner.
#[tokio::test]
async fn the_status_compares_the_member_lists() {
    let Some(etcd) = peer_or_skip("different lists of members", "etcd-oldest") else { return };
    let mut mixed = Mixed::start_checked(etcd, &[STEADY]).await;
    mixed.cluster.stop(0).await;
    mixed.take_over(0).await;
    let (new, url) = mixed.cluster.prepare_member().await;
    let url = url.replace("http", "https");
    use_https(mixed.cluster.launch_of_stopped(new));
    add_member(&mixed.cluster, 1, &url, true).await.expect("the learner is added");
    mixed.cluster.launch(new).await;
    let etcd = &mixed.cluster.urls()[1..2];
    expect(etcd, "move status", true, "The next member may stop").await;
    let update = pb::MemberUpdateRequest { id: mixed.cluster.id(new), peer_ur_ls: vec![url] };
    cluster_client(&mixed.cluster, 1).member_update(update).await.expect("the learner is updated");
    expect(etcd, "move status", false, "member m0 reports a different member list").await;
}

#[tokio::test]
async fn members_with_one_client_url_can_finalize() {
    let cluster = Cluster::start_customized(3, Options::default(), {
        let mut shared = None;
        move |_, launch| {
            let url = shared.get_or_insert_with(|| launch.client_url());
            launch.more_flags.push(format!("--advertise-client-urls={url}"));
        }
    })
    .await;
    expect(&cluster.urls()[..2], "move status", false, "add its URL to --endpoints").await;
    expect(cluster.urls(), "move back --to 3.6", true, "One member at a time").await;
    expect(cluster.urls(), "move finish", true, "The move is finished").await;
}

#[tokio::test]
async fn rollback_reports_its_conditions() {
    let cluster = Cluster::start_with(3, Options::with_flags(&["--bcrypt-cost=4"])).await;
    let urls = cluster.urls();
    for (to, text) in [
        ("3.4", "cannot run in a mixed cluster: stop all members"),
        ("3.5", "before 3.5.16, stop all members"),
    ] {
        expect(urls, &format!("move back --to {to}"), true, text).await;
        expect(urls, "move status", true, text).await;
    }
    expect(urls, "move finish", true, "finished").await;

    let update = format!("ctl member update {:x} --peer-urls {}", cluster.id(2), cluster.peer_url(2));
    expect(urls, &format!("{update},http://[::1%lo]:1"), true, "").await;
    expect(urls, "move back --to 3.6", false, "etcd cannot parse the peer URL").await;
    expect(urls, &update, true, "").await;

    for args in ["ctl user add root:root", "ctl user grant-role root root", "ctl auth enable"] {
        expect(urls, args, true, "").await;
    }
    expect(urls, "move status", false, "user name is empty): add --user root").await;
    for args in ["move back --to 3.6 --user=root:root", "move status --user=root:root"] {
        expect(
            urls,
            args,
            true,
            "Authentication is enabled, so etcd and Decklog cannot run in a mixed cluster: stop all",
        )
        .await;
    }
}

/// Small key-value pairs take about 50% more space in etcd's database file.
#[tokio::test]
async fn rollback_respects_the_quota_of_etcd() {
    let cluster = Cluster::start_with(1, Options::with_flags(&["--quota-backend-bytes=2097152"])).await;
    let (urls, kv) = (cluster.urls(), KvClient::new(channel(&cluster.urls()[0])));
    expect(urls, "move back --to 3.5", true, "Members can now roll back").await;
    let put = |key: u8| {
        let put = pb::PutRequest { key: vec![key].into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    let txn = pb::TxnRequest { success: (1..=128).map(put).collect(), ..Default::default() };
    for _ in 0..360 {
        retry_until_ok(async || kv.clone().txn(txn.clone()).await).await;
    }
    expect(urls, "move status", false, "would soon raise NOSPACE").await;
    expect(urls, "move finish", true, "finished").await;
    expect(urls, "move back --to 3.5", false, "nothing was changed: etcd would need").await;

    let revision = cluster.put_at(0, "last", "").await;
    until("the history is compacted", async || {
        kv.clone().compact(pb::CompactionRequest { revision, physical: true }).await.is_ok()
    })
    .await;
    expect(urls, "move back --to 3.5", true, "Members can now roll back").await;
}
