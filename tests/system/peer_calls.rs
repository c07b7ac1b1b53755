//! Tests membership changes and other requests that arrive on the peer URL.

use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::{LeaseTimeToLiveRequest, Member, MemberListRequest};
use decklog::internal::wire::log::MemberChange;
use decklog::internal::wire::log::member_change::Kind as Change;
use decklog::internal::wire::peer::RenewLeasesRequest;
use decklog::internal::wire::peer::peer_client::PeerClient;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::audit;
use crate::support::server::{Launch, Server, decklog_program};

const UNUSED_URL: &str = "http://127.0.0.1:9";

async fn members(server: &Server) -> (u64, Vec<Member>) {
    let mut client = ClusterClient::new(server.channel.clone());
    let list = client.member_list(MemberListRequest::default()).await.expect("listed").into_inner();
    (list.header.expect("a header").cluster_id, list.members)
}

/// A client for the peer URL of a single-member cluster.
struct Caller {
    peer: PeerClient<Channel>,
    cluster: u64,
    to: u64,
}

impl Caller {
    async fn connect(server: &Server) -> Self {
        let (cluster, members) = members(server).await;
        let channel = Endpoint::from_shared(server.launch.peer_url()).expect("an address").connect_lazy();
        Self { peer: PeerClient::new(channel), cluster, to: members[0].id }
    }

    fn request<T>(&self, from: u64, message: T) -> Request<T> {
        let mut request = Request::new(message);
        for (key, id) in [
            ("decklog-cluster", self.cluster),
            ("decklog-from", from),
            ("decklog-to", self.to),
            ("decklog-birth", 0),
            ("decklog-release", decklog::internal::version::RELEASE.into()),
        ] {
            request.metadata_mut().insert(key, format!("{id:x}").parse().expect("digits"));
        }
        request
    }

    async fn change(&self, from: u64, change: Change) -> Result<(), String> {
        let request = self.request(from, MemberChange { kind: Some(change), ..MemberChange::default() });
        self.peer
            .clone()
            .change_members(request)
            .await
            .map(drop)
            .map_err(|status| status.message().to_owned())
    }
}

fn learner(id: u64, url: &str) -> Member {
    Member { id, peer_ur_ls: vec![url.to_owned()], is_learner: true, ..Member::default() }
}

/// Regression test: an invalid membership change was committed, after which no member could start.
#[tokio::test]
async fn invalid_member_changes_from_peers_are_refused() {
    let server = Server::start(decklog_program(), &[]).await;
    let caller = Caller::connect(&server).await;
    caller.change(0, Change::Add(learner(5, UNUSED_URL))).await.expect("the learner is added");
    let before = members(&server).await;
    let invalid = [
        (Change::Add(learner(0, UNUSED_URL)), "etcdserver: member not found"),
        (Change::Add(learner(7, "127.0.0.1:9")), "etcdserver: given member URLs are invalid"),
        (Change::Update(learner(caller.to, "http://a:1/path")), "etcdserver: given member URLs are invalid"),
    ];
    for (change, error) in invalid {
        assert_eq!(caller.change(5, change.clone()).await, Err(error.to_owned()), "{change:?}");
    }
    assert_eq!(members(&server).await, before);
}

/// A caller without a member ID may make the requests that `--rejoin` needs. All other requests are for members only.
#[tokio::test]
async fn callers_that_are_not_members_are_refused() {
    let mut server = Server::start(decklog_program(), &[]).await;
    let (mut caller, before) = (Caller::connect(&server).await, members(&server).await);
    let (local_id, unknown) = (caller.to, "the caller is not a known member");
    for (from, change, error) in [
        (1, Change::Add(learner(7, UNUSED_URL)), unknown),
        (local_id, Change::Add(learner(7, UNUSED_URL)), "the caller uses this member's ID"),
        (0, Change::Add(Member { is_learner: false, ..learner(7, UNUSED_URL) }), unknown),
        (0, Change::Update(learner(local_id, UNUSED_URL)), unknown),
        (0, Change::Promote(7), unknown),
        (0, Change::Remove(local_id), "is running, so --rejoin cannot replace it"),
    ] {
        let refusal = caller.change(from, change.clone()).await.expect_err("the change is refused");
        assert!(refusal.contains(error), "{change:?}: {refusal}");
    }
    for from in [0, 1] {
        let renewal = caller.request(from, RenewLeasesRequest { ids: vec![1] });
        assert_eq!(caller.peer.renew_leases(renewal).await.expect_err("refused").message(), unknown);
        let request = caller.request(from, LeaseTimeToLiveRequest { id: 1, keys: true });
        assert_eq!(caller.peer.lease_time_to_live(request).await.expect_err("refused").message(), unknown);
    }
    assert_eq!(members(&server).await, before);
    let change = format!("add 7 at {UNUSED_URL}");
    server.wait_for_log(&change).await;
    let log = server.launch.log();
    assert!(
        log.lines().any(|line| line.contains("administrative request") && line.contains(&change)),
        "{log}"
    );
}

#[tokio::test]
async fn refused_peers_are_denied_in_the_audit_log() {
    let server = Server::start(decklog_program(), &[audit::AUDIT_FLAG]).await;
    let mut caller = Caller::connect(&server).await;
    for error in ["the caller is not a known member", "cluster ID mismatch"] {
        assert_eq!(caller.change(1, Change::Add(learner(7, UNUSED_URL))).await, Err(error.to_owned()));
        let line = json!({"api": "peer", "call": "ChangeMembers", "result": "denied", "error": error});
        audit::expect(server.launch.folder.path(), line).await;
        caller.cluster ^= 1;
    }
}

/// A misconfigured member retries every second for as long as it runs.
#[tokio::test]
async fn repeated_refusals_of_a_peer_are_logged_once() {
    let server = Server::start(decklog_program(), &[]).await;
    let mut caller = Caller::connect(&server).await;
    caller.to ^= 1;
    for error in ["member ID mismatch", "cluster ID mismatch"] {
        for from in [1, 2, 1, 2, 1, 2] {
            assert_eq!(caller.change(from, Change::Promote(7)).await, Err(error.to_owned()));
        }
        caller.cluster ^= 1;
    }
    drop(caller);
    let log = server.stop().await.log();
    for text in ["refused a member that expected another one", "refused a member of another cluster"] {
        assert_eq!(log.matches(text).count(), 2, "one line for each peer: {log}");
    }
}

#[tokio::test]
async fn repeated_tls_failures_of_a_peer_are_logged_once() {
    let mut launch = Launch::new(decklog_program(), &["--peer-auto-tls"]);
    Launch::form_cluster([&mut launch], "https");
    let server = Server::launch(launch).await;
    for _ in 0..5 {
        let mut stream = TcpStream::connect(("127.0.0.1", server.launch.peer_port)).await.expect("connected");
        stream.write_all(b"GET /version HTTP/1.1\r\n\r\n").await.expect("sent");
        // The server may close or reset the connection.
        drop(stream.read_to_end(&mut Vec::new()).await);
    }
    let log = server.stop().await.log();
    assert_eq!(log.matches("rejected a connection").count(), 1, "{log}");
}
