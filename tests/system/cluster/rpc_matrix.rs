//! Tests that every RPC gets the same response from etcd and Decklog, at a leader, a follower and a learner. The
//! cluster first has a leader, then a different leader, then none, and finally a leader again.

use std::path::Path;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::cluster_client::ClusterClient;
use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::lease_client::LeaseClient;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use futures_util::StreamExt;
use futures_util::future::join_all;
use tonic::{Status, Streaming};

use crate::cluster::calls::{CALLS, Call, KEY, LEASE, Target};
use crate::cluster::members::{Cluster, Options, channel};
use crate::support::peers::peer_or_skip;
use crate::support::server::decklog_program;
use crate::support::until::{LIMIT, until};

const ETCD_35_LEARNER_ERROR: &str = "Unavailable: etcdserver: rpc not supported for learner";
const LEARNER_ERROR: &str = "FailedPrecondition: etcdserver: rpc not supported for learner";
const TIMEOUT_ERROR: &str = "Unavailable: etcdserver: request timed out";
/// The forms in which etcd 3.5's election service and AuthStatus report a request timeout.
const ETCD_35_TIMEOUT_ERRORS: [&str; 2] =
    ["Unknown: etcdserver: request timed out", "DeadlineExceeded: context deadline exceeded"];
const NOT_CALLED: &str = "not called";
/// Members can be added before their connections count as healthy. An unplanned election would change the roles, so the
/// election timeout is long. It is shorter than `STEADY`, because the test waits for several of them without a leader.
const FLAGS: [&str; 2] = ["--strict-reconfig-check=false", "--election-timeout=3000"];

/// Without a leader, etcd never responds to these calls. Decklog rejects them after a timeout.
const HANGING_IN_ETCD: [Call; 3] =
    [Call::MemberAddExisting, Call::MemberRemoveUnknown, Call::MemberUpdateUnknown];

/// A Decklog learner serves these calls, whereas an etcd learner rejects them. `learners.rs` tests them.
const LOCAL_STORE_CALLS: [Call; 3] = [Call::Defragment, Call::Hash, Call::HashKv];

/// Three voters and a learner.
struct Matrix {
    cluster: Cluster,
    /// The calls that are not made at a follower without a leader.
    not_called: &'static [Call],
    leader: usize,
    follower: usize,
    learner: usize,
}

impl Matrix {
    async fn start(binary: &Path, flags: &[&str], not_called: &'static [Call]) -> Self {
        let options = Options { binary: binary.to_owned(), ..Options::with_flags(&[&FLAGS, flags].concat()) };
        let mut cluster = Cluster::start_with(3, options).await;
        let (learner, url) = cluster.prepare_member().await;
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
        ClusterClient::new(channel(&cluster.urls()[0]))
            .member_add(request)
            .await
            .expect("the learner is added");
        cluster.launch(learner).await;
        let leader = cluster.leader_known_to(0).await;
        let matrix = Self { cluster, not_called, leader, follower: (leader + 1) % 3, learner };
        matrix.prepare().await;
        matrix
    }

    async fn prepare(&self) {
        let target = channel(&self.cluster.urls()[self.leader]);
        let request = pb::LeaseGrantRequest { id: LEASE, ttl: 6000 };
        LeaseClient::new(target.clone()).lease_grant(request).await.expect("the lease is granted");
        let put = pb::PutRequest { key: KEY.into(), lease: LEASE, ..Default::default() };
        KvClient::new(target.clone()).put(put.clone()).await.expect("the key is written");
        KvClient::new(target).put(put).await.expect("the key is written");
        self.wait_for_replication().await;
    }

    fn target(&self, member: usize, requires_leader: bool) -> Target {
        Target {
            channel: channel(&self.cluster.urls()[member]),
            member: self.cluster.id(member),
            voter: self.cluster.id(self.leader),
            peer_url: self.cluster.peer_url(self.follower),
            requires_leader,
        }
    }

    /// Waits until the follower and the learner have applied everything that the leader has.
    async fn wait_for_replication(&self) {
        let newest = pb::RangeRequest { key: KEY.into(), ..Default::default() };
        let mut leader = KvClient::new(channel(&self.cluster.urls()[self.leader]));
        let wanted = leader
            .range(newest)
            .await
            .expect("the leader answers a read")
            .into_inner()
            .header
            .expect("the response has a header")
            .revision;
        for member in [self.follower, self.learner] {
            until("the member has applied all writes", async || {
                let request = pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
                let response = KvClient::new(channel(&self.cluster.urls()[member])).range(request).await;
                response.is_ok_and(|it| it.into_inner().header.is_some_and(|it| it.revision >= wanted))
            })
            .await;
        }
    }

    /// Makes each call at each member, one after the other.
    async fn call_sequentially(&self, members: [(&'static str, usize); 3]) -> Vec<CallResult> {
        let mut results = Vec::new();
        for (role, member) in members {
            for call in CALLS {
                self.wait_for_replication().await;
                results.push(CallResult {
                    role: role.to_owned(),
                    call,
                    text: self.target(member, true).call(call).await,
                });
            }
        }
        results
    }

    /// Makes all calls at all members at once, with and without `hasleader`.
    async fn call_concurrently(&self, members: [(&'static str, usize); 2]) -> Vec<CallResult> {
        let all = members.iter().flat_map(|(role, member)| {
            CALLS.iter().flat_map(move |call| {
                [false, true].map(|requires_leader| (*role, *member, *call, requires_leader))
            })
        });
        let call_member = async |(role, member, call, requires_leader): (&'static str, usize, Call, bool)| {
            let is_not_called =
                member == self.follower && !requires_leader && self.not_called.contains(&call);
            let role = if requires_leader { format!("{role}, hasleader") } else { role.to_owned() };
            if is_not_called {
                return CallResult { role, call, text: NOT_CALLED.to_owned() };
            }
            CallResult { role, call, text: self.target(member, requires_leader).call(call).await }
        };
        join_all(all.map(call_member)).await
    }

    async fn transfer_leadership(&mut self) {
        self.cluster.transfer_leadership_to(self.follower).await;
        std::mem::swap(&mut self.leader, &mut self.follower);
        for member in [self.leader, self.follower, self.learner] {
            let leader = self.cluster.id(self.leader);
            until("every member knows the new leader", async || {
                self.cluster.status(member).await.leader == leader
            })
            .await;
        }
    }

    async fn lose_leader(&mut self) {
        let members = [self.leader, 3 - self.leader - self.follower];
        members.into_iter().for_each(|member| self.cluster.kill(member));
        // A learner does not campaign, so it keeps reporting the last leader, in both etcd and Decklog.
        until("the follower knows no leader", async || self.cluster.status(self.follower).await.leader == 0)
            .await;
    }

    async fn restart_voters(&mut self) {
        self.cluster.launch_all().await;
        for member in [self.follower, self.learner] {
            until("a new leader is elected", async || self.cluster.status(member).await.leader != 0).await;
        }
        let leader = self.cluster.leader_known_to(self.follower).await;
        if leader == self.follower {
            self.follower = self.leader;
        }
        self.leader = leader;
    }

    /// Reads the value of the key with RangeStream.
    async fn range_stream(&self, member: usize, serializable: bool) -> Result<bytes::Bytes, String> {
        self.wait_for_replication().await;
        let request = pb::RangeRequest { key: KEY.into(), serializable, ..Default::default() };
        let stream = KvClient::new(channel(&self.cluster.urls()[member])).range_stream(request).await;
        let error_text = |status: Status| format!("{:?}: {}", status.code(), status.message());
        let message = stream.map_err(error_text)?.into_inner().message().await.map_err(error_text)?;
        let response =
            message.expect("the stream has a message").range_response.expect("the message has a range");
        Ok(response.kvs[0].decode().expect("the pair is valid").value)
    }

    /// Opens a watch at the follower.
    async fn watch(&self, requires_leader: bool) -> Streaming<pb::WatchResponse> {
        let target = self.target(self.follower, requires_leader);
        let create = pb::WatchCreateRequest { key: KEY.into(), ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let opened = WatchClient::new(target.channel.clone()).watch(target.request(requests)).await;
        let mut responses = opened.expect("the watch opens").into_inner();
        let created = responses.message().await.expect("the watch has no error").expect("the watch is open");
        assert!(created.created, "the first response does not create the watch: {created:?}");
        responses
    }
}

struct CallResult {
    role: String,
    call: Call,
    text: String,
}

/// Returns a description of each call for which etcd's and Decklog's responses differ unexpectedly.
fn describe_differences(state: &str, etcd: &[CallResult], decklog: &[CallResult]) -> Vec<String> {
    let mut lines = Vec::new();
    for (from_etcd, from_decklog) in etcd.iter().zip(decklog) {
        let hangs_in_etcd =
            from_etcd.text == NOT_CALLED && from_decklog.text == "Unavailable: etcdserver: no leader";
        if from_etcd.text == ETCD_35_LEARNER_ERROR && LOCAL_STORE_CALLS.contains(&from_decklog.call) {
            continue;
        }
        // etcd 3.5 has another code for this error.
        let expected = from_etcd.text.replace(ETCD_35_LEARNER_ERROR, LEARNER_ERROR);
        let is_timeout_in_both =
            from_decklog.text == TIMEOUT_ERROR && ETCD_35_TIMEOUT_ERRORS.contains(&expected.as_str());
        if expected != from_decklog.text && !hangs_in_etcd && !is_timeout_in_both {
            let CallResult { role, call, text } = from_decklog;
            lines
                .push(format!("{state}, {role}, {call:?}\n  etcd:    {}\n  decklog: {text}", from_etcd.text));
        }
    }
    lines
}

async fn final_status(mut watch: Streaming<pb::WatchResponse>) -> Status {
    let ended = async {
        loop {
            match watch.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return Status::ok("the stream ended without an error"),
                Err(status) => return status,
            }
        }
    };
    tokio::time::timeout(LIMIT, ended).await.expect("the watch ends")
}

/// The number of events in the next response.
async fn next_event_count(watch: &mut Streaming<pb::WatchResponse>) -> usize {
    let response = tokio::time::timeout(LIMIT, watch.message()).await.expect("an event arrives");
    response.expect("the watch has no error").expect("the watch is open").events.len()
}

#[tokio::test]
async fn every_rpc_responds_as_in_etcd() {
    let test = "every_rpc_responds_as_in_etcd";
    let Some(etcd) = peer_or_skip(test, "etcd") else { return };
    let (mut etcd, mut decklog) = tokio::join!(
        Matrix::start(&etcd, &["--unsafe-no-fsync"], &HANGING_IN_ETCD),
        Matrix::start(decklog_program(), &[], &[])
    );
    let roles = |matrix: &Matrix| {
        [("leader", matrix.leader), ("follower", matrix.follower), ("learner", matrix.learner)]
    };
    let mut differences = Vec::new();
    for state in ["at first", "after MoveLeader"] {
        let results =
            tokio::join!(etcd.call_sequentially(roles(&etcd)), decklog.call_sequentially(roles(&decklog)));
        differences.extend(describe_differences(state, &results.0, &results.1));
        if state == "at first" {
            tokio::join!(etcd.transfer_leadership(), decklog.transfer_leadership());
        }
    }
    let mut open_watches = [etcd.watch(false).await, decklog.watch(false).await];
    let leader_watches = [etcd.watch(true).await, decklog.watch(true).await];
    tokio::join!(etcd.lose_leader(), decklog.lose_leader());
    let running = |matrix: &Matrix| [("follower", matrix.follower), ("learner", matrix.learner)];
    let results =
        tokio::join!(etcd.call_concurrently(running(&etcd)), decklog.call_concurrently(running(&decklog)));
    differences.extend(describe_differences("without a leader", &results.0, &results.1));
    for (name, watch) in ["etcd", "decklog"].into_iter().zip(leader_watches) {
        let ended = final_status(watch).await;
        assert_eq!(ended.message(), "etcdserver: no leader", "{name}: {ended}");
    }
    tokio::join!(etcd.restart_voters(), decklog.restart_voters());
    for (matrix, watch) in [&etcd, &decklog].into_iter().zip(&mut open_watches) {
        let put = pb::PutRequest { key: KEY.into(), value: "again".into(), ..Default::default() };
        KvClient::new(channel(&matrix.cluster.urls()[matrix.leader]))
            .put(put)
            .await
            .expect("the key is written");
        assert_eq!(next_event_count(watch).await, 1);
    }
    // etcd 3.5 has no RangeStream.
    for (member, is_served) in [(decklog.leader, true), (decklog.follower, true), (decklog.learner, false)] {
        for serializable in [false, true] {
            let value = decklog.range_stream(member, serializable).await;
            let expected = if is_served { Ok("again".into()) } else { Err(LEARNER_ERROR.to_owned()) };
            assert_eq!(value, expected, "RangeStream, serializable: {serializable}");
        }
    }
    assert!(differences.is_empty(), "{} answers differ:\n{}", differences.len(), differences.join("\n"));
}
