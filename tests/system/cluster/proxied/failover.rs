//! Tests that the gRPC proxy fails over from a member that responds to pings but cannot serve requests. The partitions
//! block only the traffic between members.

use std::path::Path;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use futures_util::future::join_all;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::cluster::members::{Cluster, Options, channel, retry_until_ok};
use crate::cluster::membership::add_member;
use crate::cluster::network::Link;
use crate::support::http_client::get;
use crate::support::peers::peer_or_skip;
use crate::support::proxy::Proxy;
use crate::support::server::decklog_program;
use crate::support::until::{LIMIT, until};

/// Shorter than the request timeout of a member, so the client gives up before the member reports an error.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
const LEASE: i64 = 1;

#[derive(Clone, Copy, Debug)]
enum Call {
    Put,
    Read,
    SerializableRead,
    Renew,
}

#[derive(Clone, Copy)]
enum Authentication {
    Off,
    On,
}

struct Client {
    channel: Channel,
    token: Option<String>,
}

impl Client {
    fn anonymous(channel: Channel) -> Self {
        Self { channel, token: None }
    }

    fn request<T>(&self, message: T, deadline: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(deadline);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().expect("the token is ASCII"));
        }
        request
    }

    /// Makes a call, and returns the ID of the member that responded.
    async fn call(&self, call: Call, deadline: Duration) -> Result<u64, Status> {
        let mut kv = KvClient::new(self.channel.clone());
        let rpc = async {
            Ok::<_, Status>(match call {
                Call::Put => {
                    let put = pb::PutRequest { key: "k".into(), ..Default::default() };
                    kv.put(self.request(put, deadline)).await?.into_inner().header
                }
                Call::Read | Call::SerializableRead => {
                    let serializable = matches!(call, Call::SerializableRead);
                    let range = pb::RangeRequest { key: "k".into(), serializable, ..Default::default() };
                    kv.range(self.request(range, deadline)).await?.into_inner().header
                }
                Call::Renew => {
                    // tonic cancels a dropped stream only if its requests have ended.
                    let renewal = tokio_stream::once(pb::LeaseKeepAliveRequest { id: LEASE });
                    let request = self.request(renewal, LIMIT);
                    let mut leases = LeaseClient::new(self.channel.clone());
                    let mut stream = leases.lease_keep_alive(request).await?.into_inner();
                    stream.message().await?.and_then(|response| response.header)
                }
            })
        };
        let header = timeout(deadline, rpc).await.unwrap_or(Err(Status::deadline_exceeded("abandoned")))?;
        Ok(header.ok_or_else(|| Status::unknown("no response"))?.member_id)
    }

    /// Returns the ID of the member to which the proxy sends this client's calls.
    async fn member(&self) -> u64 {
        self.call(Call::SerializableRead, LIMIT).await.expect("every member answers such a read")
    }
}

fn isolate(cluster: &Cluster, member: usize) {
    let blocked = Link { is_blocked: true, ..Link::default() };
    for other in (0..cluster.urls().len()).filter(|other| *other != member) {
        cluster.network.set(member, other, blocked);
        cluster.network.set(other, member, blocked);
    }
}

async fn health(proxy: &Proxy) -> u16 {
    let port = proxy.port;
    // The network between the members runs on this thread.
    spawn_blocking(move || get(port, "/health").status).await.expect("the proxy answers")
}

/// Returns a token of root.
async fn enable_authentication(channel: Channel) -> String {
    let (mut auth, root) = (AuthClient::new(channel), || "root".to_owned());
    let user = pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() };
    let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
    let login = pb::AuthenticateRequest { name: root(), password: root() };
    // An election may interrupt a step that has already taken effect. Only a successful login shows that all steps
    // have.
    let mut token = None;
    until("root can log in", async || {
        drop(auth.user_add(user.clone()).await);
        drop(auth.user_grant_role(grant.clone()).await);
        drop(auth.auth_enable(pb::AuthEnableRequest {}).await);
        token = auth.authenticate(login.clone()).await.ok().map(|response| response.into_inner().token);
        token.is_some()
    })
    .await;
    token.expect("the login has succeeded")
}

/// Checks that the proxy's clients fail over to the majority when the leader is partitioned. Each member starts with
/// one client that writes, one that reads, and one that renews a lease.
async fn check_partitioned_leader(binary: &Path, authentication: Authentication) {
    let options = Options { binary: binary.to_owned(), ..Options::with_flags(&["--bcrypt-cost=4"]) };
    let cluster = Cluster::start_with(3, options).await;
    let direct = |member: usize| channel(&cluster.urls()[member % 3]);
    let mut leases = LeaseClient::new(direct(0));
    until("the lease exists", async || {
        let granted = leases.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await;
        granted.err().is_none_or(|status| status.message().contains("already exists"))
    })
    .await;
    let leader = cluster.leader().await;
    let token = match authentication {
        Authentication::Off => None,
        Authentication::On => Some(enable_authentication(direct(leader)).await),
    };
    let proxy = Proxy::grpc(cluster.urls(), &[]).await;
    let mut clients = Vec::new();
    for call in [Call::Put, Call::Read, Call::Renew].into_iter().flat_map(|call| [call; 3]) {
        let client = Client { channel: proxy.channel(), token: token.clone() };
        retry_until_ok(async || client.call(Call::Read, LIMIT).await).await;
        clients.push((client, call));
    }

    isolate(&cluster, leader);
    // The healthy members also fail some of these calls, because they hold an election.
    join_all(clients.iter().map(|(client, call)| client.call(*call, CLIENT_TIMEOUT))).await;
    for member in [leader + 1, leader + 2] {
        let client = Client { channel: direct(member), token: token.clone() };
        until("the majority serves", async || client.call(Call::Put, CLIENT_TIMEOUT).await.is_ok()).await;
    }
    // One attempt is enough, unless etcd's old leader has still renewed the lease, or a busy host causes an election.
    // So each client has 30 s, which is half the time for which an endpoint stays marked as failed.
    let old_leader = cluster.id(leader);
    let reach_majority = clients.iter().map(|(client, call)| async move {
        for attempt in 1..=6 {
            let result = client.call(*call, CLIENT_TIMEOUT).await;
            println!("{call:?}, attempt {attempt}: {result:?}");
            if result.is_ok_and(|member| member != old_leader) {
                return true;
            }
        }
        false
    });
    assert_eq!(join_all(reach_majority).await, [true; 9], "{}", proxy.log());
    until("the proxy is healthy", async || health(&proxy).await == 200).await;
    assert!(!proxy.log().contains("etcdserver:"), "an error of a call has marked a member: {}", proxy.log());
}

#[tokio::test]
async fn users_leave_a_partitioned_leader() {
    check_partitioned_leader(decklog_program(), Authentication::On).await;
}

#[tokio::test]
async fn users_leave_a_partitioned_leader_of_etcd() {
    let Some(etcd) = peer_or_skip("users_leave_a_partitioned_leader_of_etcd", "etcd") else { return };
    check_partitioned_leader(&etcd, Authentication::On).await;
}

#[tokio::test]
async fn anonymous_clients_leave_a_partitioned_leader() {
    check_partitioned_leader(decklog_program(), Authentication::Off).await;
    let Some(etcd) = peer_or_skip("anonymous_clients_leave_a_partitioned_leader", "etcd") else { return };
    check_partitioned_leader(&etcd, Authentication::Off).await;
}

#[tokio::test]
async fn a_client_stays_while_no_member_has_a_quorum() {
    let cluster = Cluster::start(2).await;
    let proxy = Proxy::grpc(cluster.urls(), &[]).await;
    let client = Client::anonymous(proxy.channel());
    let member = client.member().await;
    isolate(&cluster, 0);
    client.call(Call::Put, Duration::from_secs(1)).await.expect_err("there is no quorum");
    assert_eq!(client.member().await, member);
    assert_eq!(health(&proxy).await, 503);
    cluster.network.heal();
    until("the client writes again", async || client.call(Call::Put, CLIENT_TIMEOUT).await.is_ok()).await;
}

#[tokio::test]
async fn a_learner_fails_only_one_call() {
    let mut cluster = Cluster::start(1).await;
    let (learner, url) = cluster.prepare_member().await;
    add_member(&cluster, 0, &url, true).await.expect("the learner is added");
    cluster.launch(learner).await;
    let proxy = Proxy::grpc(&[cluster.urls()[learner].clone(), cluster.urls()[0].clone()], &[]).await;
    let client = Client::anonymous(proxy.channel());
    // On a busy host, the learner may be too slow to be chosen.
    if let Err(refusal) = client.call(Call::Put, LIMIT).await {
        assert_eq!(refusal.message(), "etcdserver: rpc not supported for learner");
    }
    client.call(Call::Put, LIMIT).await.expect("the client has moved to the voter");
    // Round-robin would assign the next client to the learner, unless the proxy avoids it.
    Client::anonymous(proxy.channel()).call(Call::Put, LIMIT).await.expect("a new client avoids the learner");
}
