//! Runs real Kubernetes on a cluster of three members, over TLS with client certificates. Two API servers share the
//! cluster. One serves most requests from its watch cache, and the other sends all reads to Decklog.

mod control_plane;
mod decoding;
mod faulty_standby;
mod kubelets;
mod lists;
mod prefix_quotas;
mod undo;

use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use decklog::internal::wire::etcdserverpb::StatusRequest;
use decklog::internal::wire::etcdserverpb::maintenance_client::MaintenanceClient;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cluster::elections::STEADY;
use crate::support::captured::CapturedProcess;
use crate::support::certificates::Authority;
use crate::support::http_client::{self, HttpResponse};
use crate::support::peers::peer_or_skip;
use crate::support::ports::free_port;
use crate::support::proxy::Proxy;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until, wait_for};
use crate::tls;

const TEST: &str = "kubernetes_runs_on_three_members";
const MEMBERS: [&str; 3] = ["a", "b", "c"];
pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const SHARED: &str = "/api/v1/namespaces/default/configmaps/shared";
/// The leader is killed after this many changes to the shared object. The test ends after three times as many.
const CHANGES: usize = 20;

/// An API server, with a proxy that offers it over plain HTTP on loopback.
pub struct ApiServer {
    server: CapturedProcess,
    _proxy: CapturedProcess,
    /// The port of the proxy.
    port: u16,
    /// The port of the API server.
    secure_port: u16,
    /// Contains the API server's token file and its self-signed certificate.
    dir: TempDir,
}

impl ApiServer {
    /// Starts kube-apiserver and its proxy, kubectl, without waiting until they are ready.
    fn start(binaries: (&Path, &Path), store: &Store, more_flags: &[&str]) -> Self {
        Self::start_on(binaries, &store.urls, &store.authority, more_flags)
    }

    /// Starts kube-apiserver and its proxy, kubectl, on the members with the client URLs `urls`, without waiting until
    /// they are ready.
    pub fn start_on(
        (api_server, kubectl): (&Path, &Path),
        urls: &[String],
        authority: &Authority,
        more_flags: &[&str],
    ) -> Self {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let secure_port = free_port();
        let server = CapturedProcess::spawn(
            Command::new(api_server).args(flags(urls, authority, dir.path(), secure_port)).args(more_flags),
        );
        let mut proxy = Command::new(kubectl);
        proxy.args(["proxy", "--port=0", "--token=secret", "--insecure-skip-tls-verify"]);
        let proxy = CapturedProcess::spawn(proxy.arg(format!("--server=https://127.0.0.1:{secure_port}")));
        let line = proxy.wait_for_lines(1, LIMIT).expect("the proxy prints its address");
        let line = String::from_utf8_lossy(&line).trim().to_owned();
        let port = line.rsplit(':').next().and_then(|port| port.parse().ok());
        let port = port.unwrap_or_else(|| panic!("the proxy printed no port: {line:?}"));
        Self { server, _proxy: proxy, port, secure_port, dir }
    }

    /// The URL of the API server without the proxy.
    fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.secure_port)
    }

    /// Returns the path of a file in the API server's directory.
    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn send(&self, method: &str, path: &str, body: &str) -> io::Result<HttpResponse> {
        let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\
             Content-Type: {kind}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        http_client::raw(self.port, request.as_bytes())
    }

    /// Sends a request to the API server. Returns the response's status and JSON body, or status 0 if there is no
    /// response.
    pub fn request(&self, method: &str, path: &str, object: &Value) -> (u16, Value) {
        match self.send(method, path, &object.to_string()) {
            Ok(response) => (response.status, serde_json::from_str(&response.body).unwrap_or_default()),
            Err(_) => (0, Value::Null),
        }
    }

    pub fn get(&self, path: &str) -> (u16, Value) {
        self.request("GET", path, &Value::Null)
    }

    /// Changes only the given fields, using a JSON merge patch. Returns the response's status.
    fn merge(&self, path: &str, fields: &Value) -> u16 {
        self.request("PATCH", path, fields).0
    }

    pub async fn wait_until_ready(&self) {
        let is_ready = wait_for(async || (self.get("/readyz").0 == 200).then_some(())).await;
        assert!(is_ready.is_some(), "the API server is not ready; {}", self.server.output_so_far());
    }

    /// Adds a field to the shared object as controllers do: read, replace, and retry after a conflict. Only a read
    /// confirms success, because a write that got no response may have succeeded.
    fn add_field(&self, field: &str) {
        let deadline = Instant::now() + LIMIT;
        while Instant::now() < deadline {
            let (status, mut object) = self.get(SHARED);
            if status == 200 && object["data"][field].is_string() {
                return;
            }
            if status == 200 {
                object["data"][field] = "here".into();
                self.request("PUT", SHARED, &object);
            }
        }
        panic!("{field} cannot be added; {}", self.server.output_so_far());
    }

    /// Watches the shared object from a version until it has the field `last`. Returns its field count after each
    /// change. Each watch ends after two seconds, and the next one continues from its last version.
    fn watch(&self, mut version: String, last: &str) -> Vec<usize> {
        let deadline = Instant::now() + 2 * LIMIT;
        let (mut field_counts, mut is_done) = (Vec::new(), false);
        while !is_done {
            assert!(
                Instant::now() < deadline,
                "the watch delivered only {field_counts:?}; {}",
                self.server.output_so_far()
            );
            let shared = "fieldSelector=metadata.name%3Dshared";
            let path = format!("{CONFIG_MAPS}?watch=1&timeoutSeconds=2&{shared}&resourceVersion={version}");
            // If a watch is refused or breaks, the next watch delivers the remaining events.
            let response = self.send("GET", &path, "").ok().filter(|response| response.status == 200);
            let events = response.map_or_else(String::new, |response| response.body);
            for event in events.lines() {
                let event: Value = serde_json::from_str(event).expect("an event is JSON");
                if event["type"] == "ERROR" {
                    break;
                }
                assert_eq!(event["type"], "MODIFIED", "{event}");
                version = version_of(&event["object"]);
                field_counts.push(field_count(&event["object"]));
                is_done = event["object"]["data"][last].is_string();
            }
        }
        field_counts
    }
}

pub fn version_of(object: &Value) -> String {
    object["metadata"]["resourceVersion"].as_str().expect("an object has a version").to_owned()
}

fn field_count(object: &Value) -> usize {
    object["data"].as_object().map_or(0, serde_json::Map::len)
}

/// Writes the token file for an API server whose files are in `dir`, and returns the server's flags.
fn flags(urls: &[String], authority: &Authority, dir: &Path, port: u16) -> Vec<String> {
    let at = |name: &str| dir.join(name).display().to_string();
    std::fs::write(at("tokens"), "secret,admin,1,\"system:masters\"\n").expect("the file can be written");
    vec![
        format!("--etcd-servers={}", urls.join(",")),
        format!("--etcd-cafile={}", authority.file("ca.crt")),
        format!("--etcd-certfile={}", authority.file("client.crt")),
        format!("--etcd-keyfile={}", authority.file("client.key")),
        format!("--secure-port={port}"),
        "--bind-address=127.0.0.1".to_owned(),
        // Nothing connects to this address, but it must not be a loopback address.
        "--advertise-address=192.0.2.10".to_owned(),
        format!("--cert-dir={}", dir.display()),
        format!("--token-auth-file={}", at("tokens")),
        "--authorization-mode=RBAC".to_owned(),
        "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
        // The key of the self-signed certificate also signs the tokens of service accounts.
        format!("--service-account-key-file={}", at("apiserver.key")),
        format!("--service-account-signing-key-file={}", at("apiserver.key")),
        "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
    ]
}

/// Three members that form one cluster.
struct Store {
    members: Vec<Server>,
    /// The client URLs with TLS.
    urls: Vec<String>,
    authority: Authority,
    _dir: TempDir,
}

impl Store {
    async fn start() -> Self {
        Self::start_with(&[STEADY.to_owned()]).await
    }

    async fn start_with(more_flags: &[String]) -> Self {
        Self::start_customized(|launch| launch.more_flags.extend_from_slice(more_flags)).await
    }

    async fn start_customized(customize: impl Fn(&mut Launch)) -> Self {
        let (dir, authority) = tls::authority();
        let mut launches = MEMBERS.map(|_| Launch::new(decklog_program(), &[]));
        let urls = MEMBERS.map(|_| format!("https://127.0.0.1:{}", free_port()));
        let peer_urls = launches.each_ref().map(|launch| format!("https://127.0.0.1:{}", launch.peer_port));
        let all = MEMBERS.iter().zip(&peer_urls).map(|(name, url)| format!("{name}={url}"));
        let all = format!("--initial-cluster={}", all.collect::<Vec<_>>().join(","));
        for (index, launch) in launches.iter_mut().enumerate() {
            let (plain, peer) = (launch.client_url(), &peer_urls[index]);
            launch.more_flags = vec![
                format!("--name={}", MEMBERS[index]),
                // The test itself connects without TLS.
                format!("--listen-client-urls={plain},{}", urls[index]),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
                all.clone(),
            ];
            for side in ["", "peer-"] {
                launch.more_flags.extend([
                    format!("--{side}cert-file={}", authority.file("server.crt")),
                    format!("--{side}key-file={}", authority.file("server.key")),
                    format!("--{side}trusted-ca-file={}", authority.file("ca.crt")),
                    format!("--{side}client-cert-auth=true"),
                ]);
            }
            customize(launch);
        }
        let mut members: Vec<Server> = launches.into_iter().map(Server::spawn).collect();
        for member in &mut members {
            member.wait_until_it_serves().await;
        }
        Self { members, urls: urls.to_vec(), authority, _dir: dir }
    }
}

/// Kills the leader and starts it again.
async fn kill_leader(members: &mut Vec<Server>) {
    // On a busy machine an election may be under way.
    let index = wait_for(async || leader_index(members).await).await.expect("the cluster has a leader");
    let leader = members.remove(index);
    leader.signal("KILL");
    let (_, launch) = leader.ended().await;
    members.push(Server::launch(launch).await);
}

async fn leader_index(members: &[Server]) -> Option<usize> {
    for (index, member) in members.iter().enumerate() {
        let status = MaintenanceClient::new(member.channel.clone()).status(StatusRequest {}).await;
        let status = status.expect("the member answers").into_inner();
        if status.header.expect("an answer has a header").member_id == status.leader {
            return Some(index);
        }
    }
    None
}

pub fn config_map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})
}

/// Writers on both API servers change one object while the leader is killed. Each change must take effect once, and
/// watchers on both API servers must see all changes in order.
async fn check_changes_while_the_leader_dies(apis: &[Arc<ApiServer>; 2], members: &mut Vec<Server>) {
    let (status, shared) = apis[0].request("POST", CONFIG_MAPS, &config_map("shared"));
    assert_eq!(status, 201, "{shared}");
    assert_eq!(
        apis[1].request("POST", CONFIG_MAPS, &config_map("shared")).0,
        409,
        "the object already exists"
    );
    let watchers = apis.clone().map(|api| {
        let version = version_of(&shared);
        thread::spawn(move || api.watch(version, "last"))
    });
    let is_done = Arc::new(AtomicBool::new(false));
    let writers = [0, 1, 2, 3].map(|writer| {
        let (api, is_done) = (apis[writer % apis.len()].clone(), is_done.clone());
        thread::spawn(move || {
            let writes = (0..).take_while(|_| !is_done.load(Ordering::Relaxed));
            writes.inspect(|write| api.add_field(&format!("{writer}-{write}"))).count()
        })
    });
    until("the writers have begun", async || field_count(&apis[1].get(SHARED).1) >= CHANGES).await;
    kill_leader(members).await;
    until("the writers continue", async || field_count(&apis[1].get(SHARED).1) >= 3 * CHANGES).await;
    is_done.store(true, Ordering::Relaxed);
    let written: usize = writers.map(|writer| writer.join().expect("the writer succeeds")).iter().sum();
    apis[0].add_field("last");
    assert_eq!(field_count(&apis[1].get(SHARED).1), written + 1);
    for watcher in watchers {
        let field_counts = watcher.join().expect("the watcher sees the last change");
        assert_eq!(field_counts, (1..=written + 1).collect::<Vec<_>>());
    }
    assert_eq!(apis[0].request("PUT", SHARED, &shared).0, 409, "the object has changed since");
}

/// Objects that are created while a client reads page after page must not appear on any page.
fn check_pages_share_a_revision(api: &ApiServer) {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "pages"}});
    // The namespace already exists when the second API server is checked, so the status is ignored.
    api.request("POST", "/api/v1/namespaces", &namespace);
    let all = "/api/v1/namespaces/pages/configmaps";
    let names: Vec<String> = (10..22).map(|number| format!("n{number}")).collect();
    for name in &names {
        assert_eq!(api.request("POST", all, &config_map(name)).0, 201);
    }
    let (mut found, mut versions, mut next) = (Vec::new(), Vec::new(), String::new());
    loop {
        let (status, page) = api.get(&format!("{all}?limit=5&continue={next}"));
        assert_eq!(status, 200, "{page}");
        let items = page["items"].as_array().expect("a list");
        found.extend(items.iter().map(|item| item["metadata"]["name"].as_str().expect("a name").to_owned()));
        versions.push(page["metadata"]["resourceVersion"].clone());
        next = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
        if next.is_empty() {
            break;
        }
        let late = format!("n{}-late", 10 + found.len());
        assert_eq!(api.request("POST", all, &config_map(&late)).0, 201);
    }
    assert_eq!(found, names);
    assert_eq!(versions, vec![versions[0].clone(); 3]);
    assert_eq!(api.request("DELETE", all, &Value::Null).0, 200);
    assert_eq!(api.get(all).1["items"], json!([]));
}

/// Events expire with their lease, and compactions by the API server remove old revisions.
async fn check_expiry_and_compaction(apis: &[Arc<ApiServer>; 2], members: &[Server]) {
    let event = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": "short", "namespace": "default"},
        "involvedObject": {"kind": "Pod", "namespace": "default", "name": "pod"}, "reason": "Test", "type": "Normal",
    });
    let (status, response) = apis[0].request("POST", EVENTS, &event);
    assert_eq!(status, 201, "{response}");
    until("the event has expired", async || apis[1].get(&format!("{EVENTS}/short")).0 == 404).await;
    until("every member has compacted", async || {
        members.iter().all(|member| member.metric("etcd_debugging_mvcc_compact_revision") > 0.0)
    })
    .await;
}

#[tokio::test]
async fn kubernetes_runs_on_three_members() {
    let binaries = ["kube-apiserver", "kubectl"].map(|name| peer_or_skip(TEST, name));
    let [Some(api_server), Some(kubectl)] = &binaries else { return };
    check_api_servers((api_server, kubectl), Store::start().await).await;
}

#[tokio::test]
async fn kubernetes_runs_through_the_proxy() {
    let binaries =
        ["kube-apiserver", "kubectl"].map(|name| peer_or_skip("kubernetes_runs_through_the_proxy", name));
    let [Some(api_server), Some(kubectl)] = &binaries else { return };
    let store = Store::start().await;
    let flags = ["--namespace=cluster-1", "--trusted-ca-file", &store.authority.file("ca.crt")];
    let proxy = Proxy::grpc_with_tls(&store.urls, &store.authority, &flags).await;
    check_api_servers((api_server, kubectl), Store { urls: vec![proxy.secure_url()], ..store }).await;
}

async fn check_api_servers((api_server, kubectl): (&Path, &Path), mut store: Store) {
    let cached: &[&str] = &["--event-ttl=5s", "--etcd-compaction-interval=10s"];
    let apis = [cached, &["--watch-cache=false"]]
        .map(|flags| Arc::new(ApiServer::start((api_server, kubectl), &store, flags)));
    for api in &apis {
        api.wait_until_ready().await;
    }
    check_changes_while_the_leader_dies(&apis, &mut store.members).await;
    apis.iter().for_each(|api| check_pages_share_a_revision(api));
    check_expiry_and_compaction(&apis, &store.members).await;
}
