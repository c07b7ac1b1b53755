//! Tests of `decklog doctor` with outages that have several symptoms. Each must produce one finding, whose remedy
//! repairs the cluster.

use super::*;
use crate::cluster::elections::STEADY;
use crate::cluster::network::Link;
use crate::support::ports::free_port;
use crate::support::server::Server;

fn cut(cluster: &Cluster, one: usize, other: usize) {
    for (from, to) in [(one, other), (other, one)] {
        cluster.network.set(from, to, Link { is_blocked: true, ..Link::default() });
    }
}

#[tokio::test]
async fn a_member_that_restarts_without_a_quorum_is_explained() {
    join_all(server_binaries().map(async |binary| {
        let (mut cluster, url) = start(&binary, 3, &[]).await;
        (0..3).for_each(|member| cluster.kill(member));
        let metrics = format!("http://127.0.0.1:{}", free_port());
        cluster.add_flags(0, &[&format!("--listen-metrics-urls={metrics}")]);
        let _survivor = cluster.spawn(0);
        let report = finds(&url, &["problem unreachable", "skipped"]).await.says("docs/quorum-loss.md");
        if binary == decklog_program() {
            report.says("its /readyz reports");
        } else {
            report.says("only after it has reached a quorum").says("certificates").says("--metrics-urls");
            finds(&format!("{url} --metrics-urls={metrics}"), &["problem quorum", "skipped"])
                .await
                .says("Start the members that are down");
        }
        cluster.launch_members(&[1, 2]).await;
        finds(&url, &[]).await;
    }))
    .await;
}

#[tokio::test]
async fn a_member_that_is_cut_off_gets_one_finding_also_after_a_restart() {
    join_all(server_binaries().map(async |binary| {
        let (mut cluster, url) = start(&binary, 3, &[]).await;
        cluster.transfer_leadership_to(0).await;
        (0..2).for_each(|other| cut(&cluster, other, 2));
        cluster.put_at(0, "key", "value").await;
        finds(&url, &["problem quorum"])
            .await
            .says("[\"m2\"]")
            .says("Other members are serving, so check the network");
        cluster.kill(2);
        let _member = cluster.spawn(2);
        let waits = if binary == decklog_program() {
            "its /readyz reports"
        } else {
            "The member accepts connections"
        };
        let report =
            until_report(&url, |report| report.has(waits) || report.has("The member has no leader")).await;
        assert!(report.remedy().contains("the network") || report.has("/readyz"), "{}", report.0);
        assert!(!report.has("Start it") && !report.has("quorum-loss.md"), "{}", report.0);
        cluster.network.heal();
        finds(&url, &[]).await;
    }))
    .await;
}

#[tokio::test]
async fn a_failed_join_gets_a_remedy_that_needs_no_quorum() {
    join_all(server_binaries().map(async |binary| {
        let (mut cluster, url) = start(&binary, 1, &[]).await;
        let failed_join = async |peer_url: &str| {
            ctl(&url, &format!("member add m1 --peer-urls={peer_url}")).await;
            let report = until_report(&url, |report| {
                report.has("The member has no leader") && report.has_only(&["problem quorum"])
            })
            .await;
            assert!(!report.has("member remove"), "{}", report.0);
            report.says(&format!("{peer_url} has never started")).says("docs/quorum-loss.md");
        };
        let (added, peer_url) = cluster.prepare_member().await;
        failed_join(&peer_url).await;
        // Apply the step that docs/quorum-loss.md gives for a second member that was added with a wrong URL.
        restart(&mut cluster, 0, &["--force-new-cluster"]).await;
        finds(&url, &[]).await;

        failed_join(&peer_url).await;
        cluster.launch(added).await;
        finds(&url, &[TWO_VOTERS]).await.says("Add a third voter");
        let third = add(&mut cluster, false).await;
        cluster.launch(third).await;
        finds(&url, &[]).await;

        add(&mut cluster, false).await;
        finds(&url, &["problem quorum"]).await.run_remedy(&url, "etcdctl member remove").await;
        finds(&url, &[]).await;
    }))
    .await;
}

#[tokio::test]
async fn a_broken_link_between_followers_is_found() {
    join_all(server_binaries().map(async |binary| {
        let (mut cluster, url) = start(&binary, 3, &[STEADY]).await;
        cluster.transfer_leadership_to(0).await;
        cut(&cluster, 1, 2);
        if binary != decklog_program() {
            // etcd may count a connection until it is closed.
            restart(&mut cluster, 2, &[]).await;
        }
        let report = finds(&url, &["warning network"]).await.says("between m1 and m2");
        assert!(report.remedy().contains(&cluster.peer_url(2)));
        cluster.network.heal();
        finds(&url, &[]).await;
    }))
    .await;
}

#[tokio::test]
async fn a_lost_quorum_is_not_blamed_on_the_password() {
    join_all(server_binaries().map(async |binary| {
        let is_decklog = binary == decklog_program();
        let flags = if is_decklog { &["--initial-cluster-state=auto"][..] } else { &[] };
        let (mut cluster, url) = start(&binary, 3, flags).await;
        enable_auth(&url).await;
        let all = format!("{} --user=root:classified", cluster.urls().join(","));
        (1..3).for_each(|member| cluster.kill(member));
        let report = until_report(&all, |report| {
            report.has_only(&["problem quorum", "problem unreachable", "skipped"])
                && (!is_decklog || report.has("--continue-alone="))
        });
        assert!(!report.await.says("docs/quorum-loss.md").has("password"));
        let text = decklog(&format!("doctor --interval=0 --endpoints={all}")).await.stdout_text();
        assert!(text.contains("further checks were skipped") && !text.contains("SKIPPED"), "{text}");
        let _others = [1, 2].map(|member| cluster.spawn(member));
        finds(&all, &[]).await;
    }))
    .await;
}

/// Simulates members in containers or behind a tunnel, whose advertised URLs are unreachable or lead to an unrelated
/// cluster.
#[tokio::test]
async fn urls_that_do_not_work_from_here_are_no_problem() {
    for binary in server_binaries() {
        let unrelated = Server::start(&binary, &[]).await;
        let shared = format!("http://0.0.0.0:{}", unrelated.launch.client_port);
        let closed = || format!("http://127.0.0.1:{}", free_port());
        let cases = [
            [shared.clone(), shared.clone(), shared.clone()],
            [closed(), closed(), shared],
            [(); 3].map(|()| closed()),
        ];
        for urls in cases {
            let options = Options { binary: binary.clone(), ..Options::default() };
            let cluster = Cluster::start_customized(3, options, |member, launch| {
                launch.more_flags.push(format!("--advertise-client-urls={}", urls[member]));
            });
            let cluster = cluster.await;
            let is_healthy =
                |report: &Report| !report.has("\"problem\"") && report.has("The cluster has quorum");
            until_report(&cluster.urls()[0], is_healthy).await.says("to --endpoints");
            until_report(&cluster.urls().join(","), |report| {
                report.has("3 of 3") && !report.has("\"skipped\"")
            })
            .await;
        }
    }
}

#[tokio::test]
async fn a_member_that_is_down_is_found_through_a_tunnel() {
    for binary in server_binaries() {
        let mut cluster =
            Cluster::start_customized(3, Options { binary, ..Options::default() }, |_, launch| {
                launch.more_flags.push(format!("--advertise-client-urls=http://127.0.0.1:{}", free_port()));
            })
            .await;
        cluster.kill(2);
        until_report(&cluster.urls()[0], |report| {
            report.has_only(&["problem unreachable", "skipped"])
                && report
                    .findings()
                    .next()
                    .is_some_and(|finding| finding["members"] == serde_json::json!(["m2"]))
        })
        .await;
    }
}
