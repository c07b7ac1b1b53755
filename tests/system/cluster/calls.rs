//! Sample calls for every RPC, with which `rpc_matrix.rs` compares etcd and Decklog. Each response is rendered as text,
//! without IDs and other parts that differ between clusters.

use std::fmt::Debug;
use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::health::HealthCheckRequest;
use decklog::internal::wire::health::health_client::HealthClient;
use decklog::internal::wire::v3electionpb::LeaderRequest;
use decklog::internal::wire::v3electionpb::election_client::ElectionClient;
use decklog::internal::wire::v3lockpb::UnlockRequest;
use decklog::internal::wire::v3lockpb::lock_client::LockClient;
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

pub const LEASE: i64 = 77;
pub const KEY: &str = "key";
const UNKNOWN_ID: i64 = 404;
/// The time limit for one call. It is longer than any response should take.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The member to call, and how to call it.
#[derive(Clone)]
pub struct Target {
    pub channel: Channel,
    pub member: u64,
    /// The id of any voter.
    pub voter: u64,
    pub peer_url: String,
    /// Sends `hasleader`: the member must refuse the call while it knows no leader.
    pub requires_leader: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Range,
    RangeSerializable,
    RangeEmptyKey,
    Put,
    PutEmptyKey,
    DeleteRange,
    TxnWrites,
    TxnReads,
    TxnReadsSerializable,
    TxnEmpty,
    Compact,
    Watch,
    WatchNegative,
    LeaseGrant,
    LeaseRevokeUnknown,
    LeaseKeepAlive,
    LeaseKeepAliveUnknown,
    LeaseTimeToLive,
    LeaseTimeToLiveUnknown,
    LeaseLeases,
    MemberList,
    MemberListLocal,
    MemberAddExisting,
    MemberRemoveUnknown,
    MemberUpdateUnknown,
    MemberPromoteVoter,
    Alarm,
    Status,
    Defragment,
    Hash,
    HashKv,
    MoveLeaderUnknown,
    Health,
    Snapshot,
    Downgrade,
    AuthStatus,
    Unlock,
    ElectionLeader,
}

pub const CALLS: [Call; 38] = [
    Call::Range,
    Call::RangeSerializable,
    Call::RangeEmptyKey,
    Call::Put,
    Call::PutEmptyKey,
    Call::DeleteRange,
    Call::TxnWrites,
    Call::TxnReads,
    Call::TxnReadsSerializable,
    Call::TxnEmpty,
    Call::Compact,
    Call::Watch,
    Call::WatchNegative,
    Call::LeaseGrant,
    Call::LeaseRevokeUnknown,
    Call::LeaseKeepAlive,
    Call::LeaseKeepAliveUnknown,
    Call::LeaseTimeToLive,
    Call::LeaseTimeToLiveUnknown,
    Call::LeaseLeases,
    Call::MemberList,
    Call::MemberListLocal,
    Call::MemberAddExisting,
    Call::MemberRemoveUnknown,
    Call::MemberUpdateUnknown,
    Call::MemberPromoteVoter,
    Call::Alarm,
    Call::Status,
    Call::Defragment,
    Call::Hash,
    Call::HashKv,
    Call::MoveLeaderUnknown,
    Call::Health,
    Call::Snapshot,
    Call::Downgrade,
    Call::AuthStatus,
    Call::Unlock,
    Call::ElectionLeader,
];

type RpcResult<T> = Result<Response<T>, Status>;

impl Target {
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.requires_leader {
            request.metadata_mut().insert("hasleader", "true".parse().expect("the value is ASCII"));
        }
        request
    }

    /// Describes a response header: which member responded, and at which revision. IDs are omitted.
    fn header(&self, header: Option<pb::ResponseHeader>) -> String {
        let Some(header) = header else { return "no header".to_owned() };
        let by = if header.member_id == self.member { "itself" } else { "another" };
        let (known, term) = (header.cluster_id != 0, header.raft_term != 0);
        format!("by {by}, revision {}, cluster known {known}, term known {term}", header.revision)
    }

    /// Makes a call, and returns the response or error as text.
    pub async fn call(&self, call: Call) -> String {
        let response = async {
            match call {
                Call::Range
                | Call::RangeSerializable
                | Call::RangeEmptyKey
                | Call::Put
                | Call::PutEmptyKey
                | Call::DeleteRange
                | Call::TxnWrites
                | Call::TxnReads
                | Call::TxnReadsSerializable
                | Call::TxnEmpty
                | Call::Compact => self.call_kv(call).await,
                Call::Watch => self.call_watch(0).await,
                Call::WatchNegative => self.call_watch(-1).await,
                Call::LeaseGrant
                | Call::LeaseRevokeUnknown
                | Call::LeaseKeepAlive
                | Call::LeaseKeepAliveUnknown
                | Call::LeaseTimeToLive
                | Call::LeaseTimeToLiveUnknown
                | Call::LeaseLeases => self.call_lease(call).await,
                Call::MemberList
                | Call::MemberListLocal
                | Call::MemberAddExisting
                | Call::MemberRemoveUnknown
                | Call::MemberUpdateUnknown
                | Call::MemberPromoteVoter => self.call_cluster(call).await,
                _ => self.call_other(call).await,
            }
        };
        tokio::time::timeout(TIMEOUT, response).await.unwrap_or_else(|_elapsed| "no answer".to_owned())
    }

    async fn call_kv(&self, call: Call) -> String {
        let mut client = KvClient::new(self.channel.clone());
        let range = |serializable| pb::RangeRequest { key: KEY.into(), serializable, ..Default::default() };
        let put = pb::PutRequest { key: KEY.into(), value: "v".into(), ..Default::default() };
        match call {
            Call::Range | Call::RangeSerializable => {
                let response = client.range(self.request(range(call == Call::RangeSerializable))).await;
                describe(response, |it| format!("{} keys, {}", it.count, self.header(it.header)))
            }
            Call::RangeEmptyKey => {
                describe(client.range(self.request(pb::RangeRequest::default())).await, |it| {
                    format!("{it:?}")
                })
            }
            Call::Put => describe(client.put(self.request(put)).await, |it| self.header(it.header)),
            Call::PutEmptyKey => {
                describe(client.put(self.request(pb::PutRequest::default())).await, |it| format!("{it:?}"))
            }
            Call::DeleteRange => {
                let request = pb::DeleteRangeRequest { key: "nothing".into(), ..Default::default() };
                let response = client.delete_range(self.request(request)).await;
                describe(response, |it| format!("{} deleted, {}", it.deleted, self.header(it.header)))
            }
            Call::Compact => {
                let request = pb::CompactionRequest { revision: 2, physical: false };
                describe(client.compact(self.request(request)).await, |it| self.header(it.header))
            }
            _ => {
                let operation = match call {
                    Call::TxnWrites => Some(Operation::RequestPut(put)),
                    Call::TxnReads => Some(Operation::RequestRange(range(false))),
                    Call::TxnReadsSerializable => Some(Operation::RequestRange(range(true))),
                    _ => None,
                };
                let success = operation.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
                let response =
                    client.txn(self.request(pb::TxnRequest { success, ..Default::default() })).await;
                describe(response, |it| format!("{} answers, {}", it.responses.len(), self.header(it.header)))
            }
        }
    }

    async fn call_watch(&self, start_revision: i64) -> String {
        let create = pb::WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // The request stream stays open until the response has arrived.
        let requests = futures_util::StreamExt::chain(
            tokio_stream::once(request),
            tokio_stream::pending::<pb::WatchRequest>(),
        );
        describe_first(WatchClient::new(self.channel.clone()).watch(self.request(requests)).await, |it| {
            let (header, reason) = (self.header(it.header), &it.cancel_reason);
            format!(
                "id {}, created {}, canceled {} {reason:?}, {header}",
                it.watch_id, it.created, it.canceled
            )
        })
        .await
    }

    async fn call_lease(&self, call: Call) -> String {
        let mut client = LeaseClient::new(self.channel.clone());
        match call {
            Call::LeaseGrant => {
                let response =
                    client.lease_grant(self.request(pb::LeaseGrantRequest { ttl: 100, id: 0 })).await;
                describe(response, |it| {
                    format!("{} s, id given {}, {}", it.ttl, it.id > 0, self.header(it.header))
                })
            }
            Call::LeaseRevokeUnknown => {
                let request = pb::LeaseRevokeRequest { id: UNKNOWN_ID };
                describe(client.lease_revoke(self.request(request)).await, |it| self.header(it.header))
            }
            Call::LeaseKeepAlive | Call::LeaseKeepAliveUnknown => {
                let id = if call == Call::LeaseKeepAlive { LEASE } else { UNKNOWN_ID };
                let request = self.request(tokio_stream::once(pb::LeaseKeepAliveRequest { id }));
                let responses = client.lease_keep_alive(request).await;
                describe_first(responses, |it| {
                    format!("{} has {} s, {}", it.id, it.ttl, self.header(it.header))
                })
                .await
            }
            Call::LeaseTimeToLive | Call::LeaseTimeToLiveUnknown => {
                let id = if call == Call::LeaseTimeToLive { LEASE } else { UNKNOWN_ID };
                let request = pb::LeaseTimeToLiveRequest { id, keys: true };
                describe(client.lease_time_to_live(self.request(request)).await, |it| {
                    let (keys, header) = (it.keys.len(), self.header(it.header));
                    format!("{} s granted, exists {}, {keys} keys, {header}", it.granted_ttl, it.ttl > 0)
                })
            }
            _ => {
                let response = client.lease_leases(self.request(pb::LeaseLeasesRequest {})).await;
                describe(response, |it| {
                    let has_lease = it.leases.iter().any(|lease| lease.id == LEASE);
                    format!(
                        "{} leases, granted lease found {has_lease}, {}",
                        it.leases.len(),
                        self.header(it.header)
                    )
                })
            }
        }
    }

    async fn call_cluster(&self, call: Call) -> String {
        let mut client = ClusterClient::new(self.channel.clone());
        let peer_ur_ls = vec![self.peer_url.clone()];
        match call {
            Call::MemberList | Call::MemberListLocal => {
                let request = pb::MemberListRequest { linearizable: call == Call::MemberList };
                describe(client.member_list(self.request(request)).await, |it| {
                    let learners = it.members.iter().filter(|member| member.is_learner).count();
                    format!("{} members, {learners} learners, {}", it.members.len(), self.header(it.header))
                })
            }
            Call::MemberAddExisting => {
                let request = pb::MemberAddRequest { peer_ur_ls, is_learner: false };
                describe(client.member_add(self.request(request)).await, |it| format!("{it:?}"))
            }
            Call::MemberRemoveUnknown => {
                let request = pb::MemberRemoveRequest { id: UNKNOWN_ID as u64 };
                describe(client.member_remove(self.request(request)).await, |it| format!("{it:?}"))
            }
            Call::MemberUpdateUnknown => {
                let request = pb::MemberUpdateRequest { id: UNKNOWN_ID as u64, peer_ur_ls };
                describe(client.member_update(self.request(request)).await, |it| format!("{it:?}"))
            }
            _ => {
                let request = pb::MemberPromoteRequest { id: self.voter };
                describe(client.member_promote(self.request(request)).await, |it| format!("{it:?}"))
            }
        }
    }

    async fn call_other(&self, call: Call) -> String {
        let channel = self.channel.clone();
        let mut client = MaintenanceClient::new(channel.clone());
        match call {
            Call::Alarm => describe(client.alarm(self.request(pb::AlarmRequest::default())).await, |it| {
                format!("{} alarms, {}", it.alarms.len(), self.header(it.header))
            }),
            Call::Status => describe(client.status(self.request(pb::StatusRequest {})).await, |it| {
                let (is_learner, header) = (it.is_learner, self.header(it.header));
                format!("leader known {}, learner {is_learner}, {:?}, {header}", it.leader != 0, it.errors)
            }),
            Call::Defragment => {
                describe(client.defragment(self.request(pb::DefragmentRequest {})).await, |it| {
                    format!("{it:?}")
                })
            }
            Call::Hash => {
                describe(client.hash(self.request(pb::HashRequest {})).await, |it| self.header(it.header))
            }
            Call::HashKv => {
                let response = client.hash_kv(self.request(pb::HashKvRequest { revision: 0 })).await;
                describe(response, |it| {
                    format!("compacted {}, {}", it.compact_revision, self.header(it.header))
                })
            }
            Call::MoveLeaderUnknown => {
                let request = pb::MoveLeaderRequest { target_id: UNKNOWN_ID as u64 };
                describe(client.move_leader(self.request(request)).await, |it| format!("{it:?}"))
            }
            Call::Health => {
                let request = self.request(HealthCheckRequest::default());
                describe(HealthClient::new(channel).check(request).await, |it| format!("{it:?}"))
            }
            Call::Snapshot => {
                let responses = client.snapshot(self.request(pb::SnapshotRequest {})).await;
                describe_first(responses, |it| format!("blob {}", !it.blob.is_empty())).await
            }
            Call::Downgrade => {
                let request = pb::DowngradeRequest { action: 0, version: "old".to_owned() };
                describe(client.downgrade(self.request(request)).await, |it| format!("{it:?}"))
            }
            Call::AuthStatus => {
                let request = self.request(pb::AuthStatusRequest {});
                describe(AuthClient::new(channel).auth_status(request).await, |it| {
                    format!("on {}", it.enabled)
                })
            }
            Call::Unlock => {
                let request = self.request(UnlockRequest { key: "none".into() });
                describe(LockClient::new(channel).unlock(request).await, |it| self.header(it.header))
            }
            _ => {
                let request = self.request(LeaderRequest { name: "none".into() });
                describe(ElectionClient::new(channel).leader(request).await, |it| format!("{it:?}"))
            }
        }
    }
}

fn error_text(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

fn describe<T>(response: RpcResult<T>, text: impl FnOnce(T) -> String) -> String {
    match response {
        Ok(response) => text(response.into_inner()),
        Err(status) => error_text(&status),
    }
}

/// Returns the first response of a stream, or its error, as text.
async fn describe_first<T: Debug>(
    responses: RpcResult<Streaming<T>>,
    text: impl FnOnce(T) -> String,
) -> String {
    let first = match responses {
        Ok(mut responses) => responses.get_mut().message().await,
        Err(status) => Err(status),
    };
    match first {
        Ok(Some(response)) => text(response),
        Ok(None) => "the stream ended".to_owned(),
        Err(status) => error_text(&status),
    }
}
