//! Tests `--initial-root-password-file`: authentication is enabled before the first client is served, and the file is
//! used only once.

mod joining;
mod restored;

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use decklog::internal::wire::etcdserverpb::PutRequest;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use tokio::task::JoinSet;

use crate::cluster::members::{Cluster, Options, channel};
use crate::cluster::resize::expect;
use crate::support::captured::CapturedProcess;
use crate::support::http_client;
use crate::support::peers::peer_or_skip;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

/// The interval between connection attempts. The client port opens long before the member serves, and the first request
/// then waits on its connection.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);
const NO_USER: &str = "etcdserver: user name is empty";
const OFF_WARNING: &str = "authentication is OFF although --initial-root-password-file is set";

fn add_file(launch: &mut Launch, content: &[u8]) {
    let path = launch.folder.path().join("password");
    fs::write(&path, content).expect("written");
    launch.more_flags.push(format!("--initial-root-password-file={}", path.display()));
}

fn with_file(content: &[u8]) -> Launch {
    let mut launch = Launch::new(decklog_program(), &["--bcrypt-cost=4"]);
    add_file(&mut launch, content);
    launch
}

async fn ctl(server: &Server, args: &str, code: i32, part: &str) {
    expect(&format!("ctl {args} --endpoints={}", server.launch.client_url()), code, part).await;
}

/// Sends a put without credentials until the server responds. Returns the error message, or "written" if the put
/// succeeded.
async fn first_grpc_response(url: String) -> String {
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    let mut attempts = tokio::time::interval(ATTEMPT_INTERVAL);
    attempts.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        match KvClient::new(channel(&url)).put(put.clone()).await {
            Ok(_) => return "written".to_owned(),
            Err(status) if std::error::Error::source(&status).is_some() => drop(attempts.tick().await),
            Err(status) => return status.message().to_owned(),
        }
    }
}

/// Sends an HTTP request without credentials as soon as the port is open, and returns the response status. Returns
/// `None` if the request fails, or if `is_stopped` is set first because the test has failed.
fn first_http_status(port: u16, route: &str, body: &str, is_stopped: &AtomicBool) -> Option<u16> {
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        if is_stopped.load(Ordering::Relaxed) {
            return None;
        }
        std::thread::park_timeout(ATTEMPT_INTERVAL);
    }
    let head = "HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close";
    let request = format!("{route} {head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    http_client::raw(port, request.as_bytes()).ok().map(|response| response.status)
}

struct StopClientsOnDrop(Arc<AtomicBool>);

impl Drop for StopClientsOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The console has no routes for data: it uses the JSON gateway.
#[tokio::test]
async fn no_route_serves_a_client_before_authentication() {
    let (mut grpc, mut http, stop_guard) =
        (JoinSet::new(), JoinSet::new(), StopClientsOnDrop(Arc::default()));
    let options = Options::with_flags(&["--enable-v2", "--enable-ui", "--bcrypt-cost=6"]);
    let prepare = |_, launch: &mut Launch| {
        add_file(launch, b"secret\n");
        grpc.spawn(first_grpc_response(launch.client_url()));
        let routes = [
            ("POST /v3/kv/put", r#"{"key":"YQ=="}"#, 400),
            ("POST /v3/kv/range", r#"{"key":"YQ==","serializable":true}"#, 400),
            ("POST /v3/auth/user/add", r#"{"name":"root","password":"mine"}"#, 400),
            ("PUT /v2/keys/a?value=b", "", 401),
        ];
        for (route, body, status) in routes {
            let (port, is_stopped) = (launch.client_port, stop_guard.0.clone());
            http.spawn_blocking(move || (route, first_http_status(port, route, body, &is_stopped), status));
        }
    };
    let cluster = Cluster::prepare(3, options, prepare).await;
    let _processes = [0, 1, 2].map(|member| cluster.spawn(member));
    let responses = tokio::time::timeout(LIMIT, grpc.join_all()).await;
    assert_eq!(responses.expect("all members answer"), [NO_USER; 3]);
    for (route, found, expected) in http.join_all().await {
        assert_eq!(found, Some(expected), "{route}");
    }
    for url in cluster.urls() {
        let args =
            format!("ctl get --from-key a --count-only -w=fields --user=root:secret --endpoints={url}");
        expect(&args, 0, "\"Count\" : 0").await;
    }
}

#[tokio::test]
async fn the_file_does_not_override_later_auth_changes() {
    let server = Server::launch(with_file(b"\xef\xbb\xbffirst\r\n \r\n")).await;
    ctl(&server, "put a b", 1, NO_USER).await;
    let mut change = Command::new(decklog_program());
    change.args(["ctl", "user", "passwd", "root", "--interactive=false", "--user=root:first", "--endpoints"]);
    let changed = CapturedProcess::run(change.arg(server.launch.client_url()), "second\n", LIMIT);
    assert_eq!(changed.expect("it ends").code, Some(0));
    let server = Server::launch(server.kill()).await;
    ctl(&server, "put a b --user=root:first", 2, "authentication failed").await;
    ctl(&server, "auth disable --user=root:second", 0, "Disabled").await;
    let server = Server::launch(server.kill()).await;
    ctl(&server, "put a b", 0, "OK").await;
    assert!(server.launch.log().contains(OFF_WARNING), "{}", server.launch.log());
    ctl(&server, "user delete root", 0, "deleted").await;
    ctl(&server, "role delete root", 0, "deleted").await;
    fs::remove_file(server.launch.folder.path().join("password")).expect("the file exists");
    let server = Server::launch(server.kill()).await;
    ctl(&server, "user get root", 1, "not found").await;
}

/// Creates by hand each state that a crash between the steps of the root setup can leave.
#[tokio::test]
async fn an_unfinished_setup_is_completed() {
    let steps = ["user add root:secret", "role add root", "user grant-role root root"];
    for count in 1..=steps.len() {
        let server = Server::start(decklog_program(), &["--bcrypt-cost=4"]).await;
        for step in &steps[..count] {
            ctl(&server, step, 0, "").await;
        }
        let mut launch = server.kill();
        add_file(&mut launch, if count == 1 { b"other" } else { b"secret" });
        let server = Server::launch(launch).await;
        ctl(&server, "put a b", 1, NO_USER).await;
        ctl(&server, "put a b --user=root:secret", 0, "OK").await;
        assert_eq!(server.launch.log().contains("root already had a different password"), count == 1);
    }
}

#[tokio::test]
async fn a_quorum_is_enough_for_the_setup() {
    let options = Options::with_flags(&["--bcrypt-cost=4"]);
    let cluster = Cluster::prepare(3, options, |_, launch| add_file(launch, b"secret")).await;
    let _processes = [0, 1].map(|member| cluster.spawn(member));
    until("the member serves", async || cluster.log(0).contains("ready to serve")).await;
    assert_eq!(first_grpc_response(cluster.urls()[0].clone()).await, NO_USER);
}

#[tokio::test]
async fn bad_files_are_refused_before_any_change() {
    let files: [(&[u8], &str); 8] = [
        (b"", "it is empty"),
        (b"\xef\xbb\xbf \r\n", "it is empty"),
        (b"secret\nmore\n", "it has multiple lines"),
        (b"secret \n", "whitespace"),
        (b"secret\xe9\n", "not UTF-8"),
        (b"\xff\xfes\0\0\xd8", "not UTF-8"),
        (b"s\0e\0", "not UTF-8"),
        (&[b's'; 73], "longer than 72 bytes"),
    ];
    let missing = Launch::new(decklog_program(), &["--initial-root-password-file=missing"]);
    let launches = files.map(|(content, cause)| (with_file(content), cause));
    for (launch, cause) in launches.into_iter().chain([(missing, "No such file")]) {
        let (status, launch) = Server::spawn(launch).ended().await;
        let log = launch.log();
        assert!(status.code() == Some(1) && log.contains(cause) && !log.contains("secret"), "{cause}: {log}");
        assert!(!launch.data_dir().exists(), "{cause}");
    }
}

#[tokio::test]
async fn the_users_of_etcd_are_left_alone() {
    let Some(etcd) = peer_or_skip("the_users_of_etcd_are_left_alone", "etcd") else { return };
    let server = Server::start(&etcd, &["--bcrypt-cost=4"]).await;
    ctl(&server, "user add root:theirs", 0, "").await;
    ctl(&server, "auth enable", 0, "").await;
    let mut launch = server.stop().await;
    launch.program = decklog_program().to_owned();
    launch.more_flags.push("--take-over".to_owned());
    add_file(&mut launch, b"ours");
    let server = Server::launch(launch).await;
    ctl(&server, "put a b --user=root:ours", 2, "authentication failed").await;
    // etcd's users also stay unchanged while the cluster is mixed.
    let at = format!("--user=root:theirs --endpoints={}", server.launch.client_url());
    expect(&format!("move back --to=3.6 {at}"), 0, "").await;
    let server = Server::launch(server.stop().await).await;
    ctl(&server, "put a b --user=root:theirs", 0, "OK").await;
}

#[tokio::test]
async fn a_mixed_cluster_refuses_the_setup() {
    let server = Server::start(decklog_program(), &[]).await;
    expect(&format!("move back --to=3.6 --endpoints={}", server.launch.client_url()), 0, "").await;
    let mut launch = server.stop().await;
    add_file(&mut launch, b"secret");
    let (status, launch) = Server::spawn(launch).ended().await;
    let log = launch.log();
    assert!(status.code() == Some(1) && log.contains("run decklog move finish first"), "{log}");
}
