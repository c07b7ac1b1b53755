//! Tests `--rejoin` and the check before a bootstrap against fake members.

use std::pin::Pin;
use std::sync::Arc;

use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_stream::Stream;
use tonic::{Request, Response, Status, Streaming};
use tower_service::Service;

use super::*;
use crate::api::front::dispatch::{HttpScope, ListenerServices};
use crate::api::front::listener::Security;
use crate::config::Invocation;
use crate::net::Listener;
use crate::net::testing::no_tls;
use crate::wire::peer as wire;
use crate::wire::peer::peer_server::{Peer, PeerServer};

/// The peer URL of the rejoining member. No server listens on it.
const LOCAL_URL: &str = "http://127.0.0.1:1";
const LOCAL_ID: u64 = 1;
const LEADER: u64 = 2;
const FOLLOWER: u64 = 3;

#[derive(Default)]
struct Cluster {
    members: Vec<pb::Member>,
    changes: Vec<Change>,
}

/// A fake member. The fake leader applies every membership change, but returns an error as if its response were lost.
#[derive(Clone)]
struct FakePeer {
    id: u64,
    cluster: Arc<Mutex<Cluster>>,
}

fn unexpected_call<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("this test does not use it"))
}

#[tonic::async_trait]
impl Peer for FakePeer {
    type StateStream = Pin<Box<dyn Stream<Item = Result<wire::SnapshotPiece, Status>> + Send>>;

    async fn snapshot(
        &self,
        _request: Request<Streaming<wire::SnapshotPiece>>,
    ) -> Result<Response<wire::SnapshotReply>, Status> {
        unexpected_call()
    }

    async fn state(
        &self,
        _request: Request<wire::StateRequest>,
    ) -> Result<Response<Self::StateStream>, Status> {
        unexpected_call()
    }

    async fn members(
        &self,
        _request: Request<wire::MembersRequest>,
    ) -> Result<Response<wire::MembersReply>, Status> {
        let members = self.cluster.lock().members.clone();
        let (removed, begun) = (Vec::new(), vec![LOCAL_ID, LEADER, FOLLOWER]);
        Ok(Response::new(wire::MembersReply { cluster_id: 9, members, removed, begun }))
    }

    async fn change_members(
        &self,
        request: Request<MemberChange>,
    ) -> Result<Response<wire::ChangeMembersReply>, Status> {
        if self.id != LEADER {
            return Err(Status::unavailable("not leader"));
        }
        let mut cluster = self.cluster.lock();
        let change = request.into_inner().kind.expect("a change");
        match &change {
            Change::Remove(id) => cluster.members.retain(|member| member.id != *id),
            Change::Add(member) => cluster.members.push(member.clone()),
            other => panic!("unexpected change {other:?}"),
        }
        cluster.changes.push(change);
        Err(Status::unavailable("the answer is lost"))
    }

    async fn renew_leases(
        &self,
        _request: Request<wire::RenewLeasesRequest>,
    ) -> Result<Response<wire::RenewLeasesReply>, Status> {
        unexpected_call()
    }

    async fn lease_time_to_live(
        &self,
        _request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        unexpected_call()
    }
}

/// Runs a fake member with this ID until the test ends, and returns its peer URL.
async fn serve(id: u64, cluster: &Arc<Mutex<Cluster>>) -> String {
    let (listener, url) = listen();
    serve_on(listener, id, cluster);
    url
}

/// Returns a socket whose connections wait in the listen backlog, and its URL.
fn listen() -> (std::net::TcpListener, String) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
    listener.set_nonblocking(true).expect("the socket is open");
    let url = format!("http://{}", listener.local_addr().expect("a bound socket has an address"));
    (listener, url)
}

fn serve_on(listener: std::net::TcpListener, id: u64, cluster: &Arc<Mutex<Cluster>>) {
    let listener = TcpListener::from_std(listener).expect("the socket is open");
    let fake = PeerServer::new(FakePeer { id, cluster: cluster.clone() });
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.expect("a connection arrives");
            let fake = fake.clone();
            let service = service_fn(move |request: http::Request<Incoming>| {
                fake.clone().call(request.map(tonic::body::Body::new))
            });
            let connection =
                Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service);
            tokio::spawn(connection);
        }
    });
}

fn member(id: u64, url: &str) -> pb::Member {
    pb::Member { id, name: format!("m{id}"), peer_ur_ls: vec![url.to_owned()], ..pb::Member::default() }
}

fn config(data_dir: &std::path::Path, initial: &str, flag: &str) -> Config {
    let args = [
        "--name=own",
        flag,
        &format!("--data-dir={}", data_dir.display()),
        &format!("--initial-cluster={initial}"),
        &format!("--initial-advertise-peer-urls={LOCAL_URL}"),
    ];
    match config::load(args.iter().map(Into::into).collect(), &[], config::DataDirs::EMPTY)
        .expect("a configuration")
    {
        Invocation::Serve(config) => *config,
        Invocation::Print(text) => panic!("{text}"),
    }
}

/// The leader is not in `--initial-cluster`, and its responses are lost. Each membership change must still be applied
/// exactly once.
#[tokio::test]
async fn a_member_rejoins_despite_lost_responses() {
    let cluster = Arc::new(Mutex::new(Cluster::default()));
    let (leader, follower) = (serve(LEADER, &cluster).await, serve(FOLLOWER, &cluster).await);
    let members = vec![member(LOCAL_ID, LOCAL_URL), member(FOLLOWER, &follower), member(LEADER, &leader)];
    cluster.lock().members = members;
    let dir = tempfile::tempdir().expect("a folder");
    let config = config(&dir.path().join("data"), &format!("own={LOCAL_URL},other={follower}"), "--rejoin");
    let identity =
        new_identity(&config, FixedClusterState::Rejoin, &[], &no_tls()).await.expect("it rejoins");
    assert!(identity.joins && identity.member != MemberId(LOCAL_ID));
    let ids: Vec<_> = identity.members.iter().map(|member| member.id.0).collect();
    assert_eq!(ids, [FOLLOWER, LEADER, identity.member.0]);
    let cluster = cluster.lock();
    assert_eq!(cluster.changes.len(), 2, "{:?}", cluster.changes);
    assert_eq!(cluster.changes[0], Change::Remove(LOCAL_ID));
}

#[tokio::test]
async fn a_refused_membership_change_is_reported() {
    let cluster = Arc::new(Mutex::new(Cluster::default()));
    let follower = serve(FOLLOWER, &cluster).await;
    cluster.lock().members = vec![member(FOLLOWER, &follower)];
    let known = peers::ask_members(&[follower], &no_tls()).await.expect("it answers");
    let change = MemberChange { kind: Some(Change::Remove(LOCAL_ID)), ..MemberChange::default() };
    let refused = peers::request_change((&known, &BTreeSet::from([LOCAL_URL])), &change, &no_tls()).await;
    let error = refused.expect_err("it does not lead").to_string();
    assert!(error.starts_with("no member could change the membership: http://"), "{error}");
    assert!(error.ends_with("not leader"), "{error}");
}

/// Runs `check` with the peer URL of an empty member that is about to bootstrap. That member waits for unresponsive peers
/// meanwhile.
async fn beside_empty_member(check: impl AsyncFnOnce(String)) {
    let unresponsive: Vec<_> = (0..30).map(|_| listen()).collect();
    let peers: Vec<_> = unresponsive.iter().map(|(_, url)| format!("other={url}")).collect();
    let dir = tempfile::tempdir().expect("a folder");
    let initial = format!("own={LOCAL_URL},{}", peers.join(","));
    let config = config(&dir.path().join("data"), &initial, "--initial-cluster-state=new");
    let ((socket, url), tls) = (listen(), no_tls());
    let serves = ListenerServices { grpc: false, http: HttpScope::None, peer: true };
    let listeners =
        [ServiceListener { socket: Listener::Tcp(socket), serves, security: Security::default() }];
    tokio::select! {
        _ = new_identity(&config, FixedClusterState::New, &listeners, &tls) => panic!("it did not wait for its peers"),
        () = check(url) => {}
    }
}

#[tokio::test]
async fn members_that_bootstrap_together_do_not_wait_for_each_other() {
    beside_empty_member(async |empty| {
        let known = peers::ask_members_before_bootstrap(&[empty], &no_tls()).await;
        let error = known.expect_err("it has no list").to_string();
        assert!(error.ends_with("has no member list yet"), "{error}");
    })
    .await;
}

/// The member with data responds only after two calls of a joining member have timed out at the empty one.
#[tokio::test]
async fn an_empty_peer_shortens_neither_a_join_nor_the_wait_for_a_member_with_data() {
    beside_empty_member(async |empty| {
        let ((opening, with_data), tls) = (listen(), no_tls());
        // A socket that is bound but does not listen refuses connections, like a member that has not started.
        let late = tokio::net::TcpSocket::new_v4().expect("a socket");
        late.bind(([127, 0, 0, 1], 0).into()).expect("a port is free");
        let starts_late = format!("http://{}", late.local_addr().expect("a bound socket has an address"));
        let ask = async |position, url: &String| {
            let mut urls = vec![empty.clone(); 10];
            urls.insert(position, url.clone());
            let known = peers::ask_members_before_bootstrap(&urls, &tls).await;
            assert!(known.expect("the member with data responds").begun.contains(&MemberId(LOCAL_ID)));
        };
        let open_slowly = async {
            for _ in 0..2 {
                let known = peers::ask_members(std::slice::from_ref(&empty), &tls).await;
                let error = known.expect_err("it has no list").to_string();
                assert!(error.ends_with("Timeout expired"), "{error}");
            }
            serve_on(opening, LEADER, &Arc::default());
            let late = late.listen(16).and_then(TcpListener::into_std);
            serve_on(late.expect("the socket is open"), LEADER, &Arc::default());
        };
        tokio::join!(ask(0, &with_data), ask(10, &with_data), ask(0, &starts_late), open_slowly);
    })
    .await;
}
