//! Tests that member and cluster IDs match those that etcd computes, and persist in the data directory.

use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::{MemberListRequest, PutRequest, RangeRequest};

use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::server::{Launch, Server, decklog_program};

/// Returns the cluster ID and member ID from a response header, and checks that the member list has only that member.
async fn ids_of(server: &Server) -> (u64, u64) {
    let mut cluster = ClusterClient::new(server.channel.clone());
    let list =
        cluster.member_list(MemberListRequest { linearizable: true }).await.expect("the members are listed");
    let list = list.into_inner();
    let header = list.header.expect("an answer has a header");
    let members: Vec<u64> = list.members.iter().map(|member| member.id).collect();
    assert_eq!(members, [header.member_id]);
    (header.cluster_id, header.member_id)
}

#[tokio::test]
async fn ids_match_etcd() {
    let Some(etcd) = peer_or_skip("ids_match_etcd", "etcd") else { return };
    // All servers use the same URLs, so that only the flags make a difference.
    let urls = [(); 3].map(|()| format!("http://127.0.0.1:{}", free_port()));
    let capitals = [urls[0].replace("http", "HTTP")];
    let mut seen = Vec::new();
    for (urls, flags) in [
        (&urls[..1], vec![]),
        (&urls[..1], vec!["--name=other-name"]),
        // Regression test: an uppercase URL scheme produced a different ID.
        (&capitals[..], vec![]),
        (&urls[..1], vec!["--initial-cluster-token=another"]),
        // The URLs are sorted before they are hashed.
        (&urls[..], vec![]),
    ] {
        let etcd_member = launch(&etcd, urls, &flags, &["--unsafe-no-fsync"]);
        let decklog_member = Launch {
            program: decklog_program().to_owned(),
            more_flags: etcd_member.more_flags[1..].to_vec(),
            ..Launch::new(decklog_program(), &[])
        };
        // The servers run one after the other, because both have the same peer URLs.
        let etcd_member = Server::launch(etcd_member).await;
        let expected = ids_of(&etcd_member).await;
        etcd_member.stop().await;
        let found = ids_of(&Server::launch(decklog_member).await).await;
        assert_eq!(expected, found, "cluster and member with {flags:?}");
        seen.push(found);
    }
    seen.dedup();
    assert_eq!(seen.len(), 3, "only the token and the URLs change the ids: {seen:?}");
}

/// Prepares a member with the peer URLs `urls`. The flags in `first` precede `flags`.
fn launch(binary: &std::path::Path, urls: &[String], flags: &[&str], first: &[&str]) -> Launch {
    let mut launch = Launch::new(binary, first);
    launch.more_flags.extend(flags.iter().map(ToString::to_string));
    let name = flags.iter().find_map(|flag| flag.strip_prefix("--name=")).unwrap_or("one");
    let cluster: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
    launch.more_flags.extend([
        format!("--listen-peer-urls={}", urls.join(",")),
        format!("--initial-advertise-peer-urls={}", urls.join(",")),
        format!("--initial-cluster={}", cluster.join(",")),
    ]);
    launch
}

/// As in etcd, bootstrap flags have no effect on a restart.
#[tokio::test]
async fn a_restart_ignores_initial_flags() {
    let test = "a_restart_ignores_initial_flags";
    let mut binaries = vec![decklog_program().to_owned()];
    binaries.extend(peer_or_skip(test, "etcd"));
    for binary in binaries {
        let mut server = Server::start(&binary, &[]).await;
        let ids = ids_of(&server).await;
        let mut kv = KvClient::new(server.channel.clone());
        kv.put(PutRequest { key: "k".into(), value: "v".into(), ..Default::default() })
            .await
            .expect("the put succeeds");
        let list = format!("--initial-cluster=x={},y=http://127.0.0.1:2", server.launch.peer_url());
        let initial_flags: &[&[&str]] = &[
            &["--initial-cluster-token=another"],
            &[&list],
            &["--initial-cluster=nonsense"],
            &["--initial-cluster-state=existing"],
            &["--name=renamed"],
        ];
        for flags in initial_flags {
            let mut launch = server.stop().await;
            launch.more_flags = flags.iter().map(ToString::to_string).collect();
            server = Server::launch(launch).await;
            assert_eq!(ids_of(&server).await, ids, "{}: {flags:?}", binary.display());
            let mut kv = KvClient::new(server.channel.clone());
            let response = kv
                .range(RangeRequest { key: "k".into(), ..Default::default() })
                .await
                .expect("the range succeeds");
            let response = response.into_inner();
            let pair = response.kvs.first().expect("the key exists").decode().expect("the pair is valid");
            assert_eq!(
                (response.header.expect("an answer has a header").revision, pair.version, &pair.value[..]),
                (2, 1, &b"v"[..])
            );
        }
    }
}
