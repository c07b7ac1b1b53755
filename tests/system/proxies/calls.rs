//! Tests that calls through the gRPC proxy have the same results as direct calls to a member. Most of these tests cover
//! a defect of etcd's proxy.

use std::fs;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::v3lockpb::LockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_request::RequestUnion;
use tokio_stream::StreamExt;
use tonic::Code;

use super::{create, next, pair_text, proxied, put, read, watch, with_timeout};
use crate::support::http_client::{get, post};
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::proxy::Proxy;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

#[tokio::test]
async fn a_write_that_bypasses_the_proxy_is_visible_immediately() {
    let (server, proxy) = proxied(&[]).await;
    for value in ["old", "new"] {
        put(&server.channel, "a", value).await.expect("written");
        assert_eq!(read(&proxy.channel(), "", "a", "").await.expect("read"), [format!("a={value}")]);
    }
}

#[tokio::test]
async fn progress_requests_watch_ids_range_streams_and_promotions_pass() {
    let (_server, proxy) = proxied(&[]).await;
    let channel = proxy.channel();
    let revision = put(&channel, "a", "1").await.expect("written").revision;
    let chosen = pb::WatchCreateRequest { key: "a".into(), watch_id: 77, ..Default::default() };
    let requests =
        vec![RequestUnion::CreateRequest(chosen), RequestUnion::ProgressRequest(Default::default())];
    let mut stream = watch(&channel, "", requests).await;
    assert_eq!(next(&mut stream).await.watch_id, 77);
    let progress = next(&mut stream).await;
    assert_eq!((progress.watch_id, progress.header.expect("a header").revision), (-1, revision));

    let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let mut chunks = KvClient::new(channel.clone()).range_stream(range).await.expect("it opens").into_inner();
    assert_eq!(pair_text(&next(&mut chunks).await.range_response.expect("a piece").kvs[0]), "a=1");
    let refused = ClusterClient::new(channel).member_promote(pb::MemberPromoteRequest { id: 7 }).await;
    assert_eq!(refused.expect_err("there is no such member").message(), "etcdserver: member not found");
}

#[tokio::test]
async fn the_lock_of_a_silent_client_ends_with_its_lease() {
    let (_server, proxy) = proxied(&[]).await;
    let (mut leases, mut locks) = (LeaseClient::new(proxy.channel()), LockClient::new(proxy.channel()));
    for (id, ttl) in [(1, 5), (2, 600)] {
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await.expect("granted");
    }
    let lock = |lease| LockRequest { name: "lock".into(), lease };
    locks.lock(lock(1)).await.expect("the lock is free");
    let one_renewal = tokio_stream::once(pb::LeaseKeepAliveRequest { id: 1 }).chain(tokio_stream::pending());
    let mut open = leases.lease_keep_alive(one_renewal).await.expect("it opens").into_inner();
    assert_eq!(next(&mut open).await.id, 1);
    with_timeout(locks.lock(lock(2))).await.expect("the next client gets the lock");
    drop(open);
}

#[tokio::test]
async fn member_list_advertises_the_proxy() {
    let server = Server::start(decklog_program(), &[]).await;
    let member = server.launch.client_url();
    for flags in [&[][..], &["--advertise-client-url=proxy.example:1"], &["--advertise-client-url="]] {
        let proxy = Proxy::grpc(std::slice::from_ref(&member), flags).await;
        let expected = match flags.first().and_then(|flag| flag.split_once('=')) {
            None => format!("127.0.0.1:{}", proxy.port),
            Some((_, "")) => member.clone(),
            Some((_, url)) => url.to_owned(),
        };
        let list = ClusterClient::new(proxy.channel())
            .member_list(pb::MemberListRequest { linearizable: true })
            .await;
        let [only] =
            <[pb::Member; 1]>::try_from(list.expect("a list").into_inner().members).expect("one member");
        // Go's client skips members without a name.
        assert_eq!((only.client_ur_ls, only.name.is_empty()), (vec![expected], false));
    }
}

#[tokio::test]
async fn large_messages_pass_up_to_the_limits() {
    for namespace in ["--namespace=", "--namespace=shop/"] {
        let (server, proxy) =
            proxied(&[namespace, "--max-send-bytes=1000000", "--max-recv-bytes=1500000"]).await;
        let channel = proxy.channel();
        let refused = put(&channel, "a", vec![b'x'; 1_000_000]).await.expect_err("too large");
        let text = "trying to send message larger than max (1000007 vs. 1000000)";
        assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, text));
        assert_eq!(server.metric("etcd_mvcc_put_total"), 0.0);
        for key in ["a", "b"] {
            put(&channel, key, vec![b'x'; 900_000]).await.expect("written");
        }
        assert_eq!(read(&channel, "", "a", "").await.expect("read"), [format!("a={}", "x".repeat(900_000))]);
        assert_eq!(
            read(&channel, "", "a", "c").await.expect_err("too large").code(),
            Code::ResourceExhausted
        );
    }
}

#[tokio::test]
async fn http_serves_only_health_and_metrics() {
    let second = free_port();
    let (server, proxy) = proxied(&[&format!("--metrics-addr=http://127.0.0.1:{second}")]).await;
    put(&proxy.channel(), "a", "1").await.expect("written");
    let counted = r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1"#;
    for port in [proxy.port, second] {
        for path in ["/health", "/proxy/health"] {
            let response = get(port, path);
            assert_eq!((response.status, response.body.as_str()), (200, r#"{"health":"true","reason":""}"#));
        }
        assert!(get(port, "/metrics").body.contains("\netcd_mvcc_put_total 1\n"));
        let proxy_metrics = get(port, "/proxy/metrics").body;
        assert!(
            proxy_metrics.contains(counted) && !proxy_metrics.contains("etcd_server_has_leader"),
            "{proxy_metrics}"
        );
        assert_eq!(post(port, "/v3/kv/range", r#"{"key":"YQ=="}"#).status, 404);
    }
    let at_second = crate::cluster::members::channel(&format!("http://127.0.0.1:{second}"));
    assert!(put(&at_second, "a", "2").await.is_err());
    assert_eq!(server.metric("etcd_mvcc_put_total"), 1.0);
    server.stop().await;
    assert_eq!(["/health", "/metrics"].map(|path| get(proxy.port, path).status), [503, 502]);
}

#[tokio::test]
async fn both_proxies_work_in_front_of_etcd() {
    let Some(etcd) = peer_or_skip("both_proxies_work_in_front_of_etcd", "etcd") else { return };
    let server = Server::start(&etcd, &["--unsafe-no-fsync"]).await;
    let members = [server.launch.client_url()];
    for proxy in [Proxy::gateway(&members, &[]).await, Proxy::grpc(&members, &["--namespace=shop/"]).await] {
        let channel = proxy.channel();
        let mut stream = watch(&channel, "", vec![create("a")]).await;
        assert!(next(&mut stream).await.created);
        put(&channel, "a", "1").await.expect("written");
        let event = next(&mut stream).await.events[0].decode().expect("an event");
        assert_eq!(pair_text(&event.kv.expect("a pair")), "a=1");
        assert_eq!(
            put(&channel, "", "1").await.expect_err("no key").message(),
            "etcdserver: key is not provided"
        );
        assert_eq!(get(proxy.port, "/health").status, 200);
    }
    assert_eq!(read(&server.channel, "", "\0", "\0").await.expect("read"), ["a=1", "shop/a=1"]);
}

/// The member has 128 MB of events for a stream that the client does not read. Other calls on the same connection must
/// continue, and no event may be lost once the client reads again.
#[tokio::test]
async fn a_client_that_stops_reading_leaves_memory_flat() {
    const WATCHERS: usize = 50;
    const PUTS: usize = 40;
    /// With `--namespace`, the proxy holds a few copies of one response, which has several megabytes.
    const MAX_GROWTH_KIB: u64 = 40 << 10;
    let server = Server::start(decklog_program(), &[]).await;
    let members = [server.launch.client_url()];
    let namespaced = Proxy::grpc(&members, &["--namespace=shop/"]).await;
    for proxy in [Proxy::grpc(&members, &[]).await, namespaced, Proxy::gateway(&members, &[]).await] {
        let peak_kib = || {
            let status = fs::read_to_string(format!("/proc/{}/status", proxy.process.id())).expect("it runs");
            let line =
                status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
            line.and_then(|kib| kib.parse::<u64>().ok()).expect("the peak is listed")
        };
        let channel = proxy.channel();
        let mut stream = watch(&channel, "", vec![create("a"); WATCHERS]).await;
        for _ in 0..WATCHERS {
            assert!(next(&mut stream).await.created);
        }
        let before = peak_kib();
        for _ in 0..PUTS {
            put(&channel, "a", vec![7; 64 << 10]).await.expect("the connection still works");
        }
        until("the member holds events back", async || {
            server.metric("etcd_debugging_mvcc_slow_watcher_total") > 0.0
        })
        .await;
        let mut events = 0;
        while events < WATCHERS * PUTS {
            events += next(&mut stream).await.events.len();
        }
        println!("the peak has grown from {before} KiB to {} KiB", peak_kib());
        assert!(peak_kib() - before < MAX_GROWTH_KIB);
    }
}
