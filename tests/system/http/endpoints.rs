//! Tests the health, version and metrics endpoints. Status, headers and body must match etcd's on each kind of
//! listener.

use std::process::Command;

use decklog::internal::wire::etcdserverpb::alarm_request::AlarmAction;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use decklog::internal::wire::etcdserverpb::{AlarmRequest, AlarmType, PutRequest};

use crate::support::http_client::{self, HttpResponse};
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};

/// Paths that are requested with every method.
const PATHS: &[&str] =
    &["/health", "/livez", "/readyz", "/readyz/non_learner", "/version", "/metrics", "/none"];
const METHODS: &[&str] = &["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"];

/// Paths that are requested with GET only.
const QUERIES: &[&str] = &[
    "/",
    "/health/",
    "/health?serializable=true",
    "/health?serializable=false",
    "/health?serializable=x",
    "/health?exclude=NOSPACE",
    "/health?exclude=NOSPACE&exclude=CORRUPT",
    "/health?exclude=NOSPACE&serializable=true",
    "/health?exclude=CORRUPT",
    "/health?exclude=unknown",
    "/health?exclude=",
    "/livez/",
    "/livez?verbose",
    "/livez?verbose=false",
    "/livez?exclude=serializable_read&verbose",
    "/livez?exclude=unknown&verbose",
    "/livez/serializable_read",
    "/livez/serializable_read?verbose",
    "/livez/linearizable_read",
    "/livez/unknown",
    "/readyz?verbose",
    "/readyz?exclude=linearizable_read&verbose",
    "/readyz?exclude=data_corruption&exclude=serializable_read&exclude=linearizable_read&exclude=non_learner&verbose",
    "/readyz/data_corruption?verbose",
    "/readyz/serializable_read?verbose",
    "/readyz/linearizable_read?verbose",
    "/readyz/linearizable_read?exclude=linearizable_read&verbose",
    "/readyz/unknown",
    "/version/",
    "/metrics/",
    "/v2/keys",
    "/%76ersion",
    "/%6detrics",
    "/readyz/%6eon_learner?verbose",
    "/health%2F",
    "/health%00",
    "/health%",
    "/health%zz",
    "//",
    "///",
    "/..",
    "//health",
    "/%2Fhealth",
    "/./health",
    "/%2e/health",
    "/a/../health",
    "/../health",
    "/health/.",
    "/readyz//non_learner",
    "//health?",
    "//health?exclude=a&b=%20'",
    "//none/a/../",
    "/none%C3%A9/%41%2d%7e%20%25%23%3b%2c//%3Cb%3E\"",
    "//it's(a)!*;:@&=+$,[]~",
];

/// Paths that get a redirect. They are requested with every method, because CORS preflights and the redirect's body and
/// content type depend on the method.
const REDIRECTED: &[&str] = &["//health", "//none"];

/// An etcd and a Decklog server, each with a metrics port and an optional HTTP-only port.
struct ServerPair {
    etcd: Server,
    decklog: Server,
    etcd_ports: Ports,
    decklog_ports: Ports,
}

struct Ports {
    metrics: u16,
    http: u16,
}

async fn serve(binary: &std::path::Path, flags: &[&str], has_http: bool) -> (Server, Ports) {
    let ports =
        Ports { metrics: Launch::new(binary, &[]).client_port, http: Launch::new(binary, &[]).client_port };
    let mut launch = Launch::new(binary, flags);
    launch.more_flags.push(format!("--listen-metrics-urls=http://127.0.0.1:{}", ports.metrics));
    if has_http {
        launch.more_flags.push(format!("--listen-client-http-urls=http://127.0.0.1:{}", ports.http));
    }
    (Server::launch(launch).await, ports)
}

async fn start_both(test: &str, flags: &[&str], has_http: bool) -> Option<ServerPair> {
    let binary = peer_or_skip(test, "etcd")?;
    let etcd_flags = [&["--unsafe-no-fsync"], flags].concat();
    // `*` is etcd's default.
    let flags = [&["--cors=*"], flags].concat();
    let ((etcd, etcd_ports), (decklog, decklog_ports)) =
        tokio::join!(serve(&binary, &etcd_flags, has_http), serve(decklog_program(), &flags, has_http));
    Some(ServerPair { etcd, decklog, etcd_ports, decklog_ports })
}

/// Removes what may differ between the servers.
fn comparable(path: &str, mut response: HttpResponse) -> HttpResponse {
    const COMPARED_HEADERS: [&str; 7] = [
        "location",
        "content-type",
        "x-content-type-options",
        "allow",
        "access-control-allow-headers",
        "access-control-allow-methods",
        "access-control-allow-origin",
    ];
    response.headers.retain(|(name, _)| COMPARED_HEADERS.contains(&name.as_str()));
    response.headers.sort();
    if ["/version", "/metrics", "/%76ersion", "/%6detrics"].iter().any(|same| path.starts_with(same)) {
        let is_there = !response.body.is_empty();
        response.body = format!("a body: {}", is_there && response.status == 200);
    } else {
        // The order of the checks varies.
        let mut lines: Vec<&str> = response.body.split_inclusive('\n').collect();
        lines.sort_unstable();
        response.body = lines.concat();
    }
    response
}

/// Sends all requests to an etcd port and a Decklog port. Returns the differences between the responses.
fn differences(scope: &str, etcd: u16, decklog: u16) -> String {
    let all_methods =
        PATHS.iter().chain(REDIRECTED).flat_map(|path| METHODS.iter().map(move |method| (*method, *path)));
    let get_only = QUERIES.iter().map(|path| ("GET", *path));
    let mut differences = String::new();
    for (method, path) in all_methods.chain(get_only) {
        let [expected, found] =
            [etcd, decklog].map(|port| comparable(path, http_client::send(port, method, path)));
        if expected != found {
            differences +=
                &format!("{scope}: {method} {path}\n  etcd:    {expected:?}\n  decklog: {found:?}\n");
        }
    }
    differences
}

#[tokio::test]
async fn endpoints_match_etcd() {
    let quota = ["--quota-backend-bytes=131072"];
    let Some(servers) = start_both("endpoints_match_etcd", &quota, false).await else { return };
    let (etcd, decklog) = (&servers.etcd, &servers.decklog);
    let mut mismatches = differences("client", etcd.launch.client_port, decklog.launch.client_port);
    mismatches += &differences("metrics", servers.etcd_ports.metrics, servers.decklog_ports.metrics);
    // A put above the quota raises an alarm.
    for server in [etcd, decklog] {
        let put = PutRequest { key: "big".into(), value: vec![0; 150_000].into(), ..Default::default() };
        let refused =
            KvClient::new(server.channel.clone()).put(put).await.expect_err("the put exceeds the quota");
        assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    }
    mismatches += &differences("no space", etcd.launch.client_port, decklog.launch.client_port);
    let failing = http_client::get(decklog.launch.client_port, "/health");
    assert_eq!(
        (failing.status, failing.body.trim_end()),
        (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#)
    );
    for server in [etcd, decklog] {
        replace_alarm(server).await;
    }
    mismatches += &differences("corrupt", etcd.launch.client_port, decklog.launch.client_port);
    let failing = http_client::get(decklog.launch.client_port, "/readyz");
    assert!(failing.status == 503 && failing.body.contains("[-]data_corruption failed: "), "{failing:?}");
    assert!(mismatches.is_empty(), "{mismatches}");
}

/// Disarms the NOSPACE alarm, and raises the CORRUPT alarm.
async fn replace_alarm(server: &Server) {
    let mut maintenance = MaintenanceClient::new(server.channel.clone());
    let all = AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
    let active = maintenance.alarm(all).await.expect("the server answers").into_inner().alarms.remove(0);
    let change = |action: AlarmAction, alarm: AlarmType| AlarmRequest {
        action: action.into(),
        member_id: active.member_id,
        alarm: alarm.into(),
    };
    maintenance.alarm(change(AlarmAction::Deactivate, AlarmType::Nospace)).await.expect("the server answers");
    maintenance.alarm(change(AlarmAction::Activate, AlarmType::Corrupt)).await.expect("the server answers");
}

/// With --listen-client-http-urls, the client port serves only gRPC.
#[tokio::test]
async fn http_can_have_its_own_port() {
    let Some(servers) = start_both("http_can_have_its_own_port", &[], true).await else { return };
    let mismatches = differences("http", servers.etcd_ports.http, servers.decklog_ports.http);
    assert!(mismatches.is_empty(), "{mismatches}");
    for server in [&servers.etcd, &servers.decklog] {
        let request = b"GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        let response = http_client::raw(server.launch.client_port, request);
        println!("{}: {response:?}", server.launch.program.display());
        assert!(response.is_err() || response.is_ok_and(|response| response.status != 200));
    }
    // The HTTP port does not serve gRPC.
    let Some(etcdctl) = peer_or_skip("http_can_have_its_own_port", "etcdctl") else { return };
    for ports in [&servers.etcd_ports, &servers.decklog_ports] {
        let mut command = Command::new(&etcdctl);
        command.arg(format!("--endpoints=127.0.0.1:{}", ports.http)).args([
            "--command-timeout=1s",
            "get",
            "k",
        ]);
        let output = command.output().expect("etcdctl runs");
        println!("{}", String::from_utf8_lossy(&output.stderr));
        assert_ne!(output.status.code(), Some(0));
    }
}

/// `/version` must have no additional fields, because some clients reject unknown fields.
#[tokio::test]
async fn version_has_only_the_fields_of_etcd() {
    let server = Server::start(decklog_program(), &[]).await;
    for port in [server.launch.client_port, server.launch.peer_port] {
        let response = http_client::get(port, "/version");
        assert_eq!((response.status, response.header("content-type")), (200, Some("application/json")));
        assert_eq!(response.body, r#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0","storage":"3.7.0"}"#);
    }
    let build_info = format!("decklog_build_info{{version=\"{}\"}}", env!("CARGO_PKG_VERSION"));
    assert_eq!(server.metric(&build_info), 1.0);
}

#[tokio::test]
async fn peer_paths_are_normalized_like_etcd() {
    let server = Server::start(decklog_program(), &[]).await;
    let port = server.launch.peer_port;
    let [escaped, plain] = ["/%6dembers", "/members"].map(|path| http_client::get(port, path));
    assert_eq!((escaped.status, escaped.body), (200, plain.body));
    let redirect = http_client::get(port, "//members?linearizable=false");
    assert_eq!((redirect.status, redirect.header("location")), (301, Some("/members?linearizable=false")));
    assert_eq!(http_client::get(port, "//none").status, 301);
}
