//! One side of a comparison: a server or a cluster. Sends requests to any member, and tracks revisions, leases and
//! watches.

use decklog::internal::wire::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseLeasesRequest, LeaseRevokeRequest, RangeRequest,
    RangeResponse,
};
use futures_util::future::try_join_all;
use http::uri::PathAndQuery;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::{IndexedMutRandom, IndexedRandom};
use tonic::{Code, Request, Response, Status};

use crate::compat::member::Member;
use crate::compat::resolve::Resolver;
use crate::compat::response::StepResponse;
use crate::compat::sequences::Step;
use crate::compat::watching::{Deliveries, STREAMS, WatchStreams};
use crate::support::server::Server;

pub struct Side {
    members: Vec<Member>,
    /// Chooses the member for a request.
    random: SmallRng,
    pub resolver: Resolver,
    /// The store's revision, as far as responses show. `compacted` is the highest compacted revision.
    revision: i64,
    compacted: i64,
    streams: Option<WatchStreams>,
}

impl Side {
    pub fn new(members: Vec<Member>, seed: u64) -> Self {
        Self {
            members,
            random: SmallRng::seed_from_u64(seed),
            resolver: Resolver::default(),
            revision: 0,
            compacted: 0,
            streams: None,
        }
    }

    pub fn is_cluster(&self) -> bool {
        self.members.len() > 1
    }

    /// A random member.
    pub fn any_member(&mut self) -> &mut Member {
        self.members.choose_mut(&mut self.random).expect("there is a member")
    }

    pub fn servers(&mut self) -> impl Iterator<Item = &mut Server> {
        self.members.iter_mut().map(|member| &mut member.server)
    }

    /// Waits until every member has applied all acknowledged writes.
    async fn catch_up(&mut self) -> Result<(), Status> {
        if self.is_cluster() {
            try_join_all(self.members.iter_mut().map(Member::catch_up)).await?;
        }
        Ok(())
    }

    /// Sends a request other than a watch, and normalizes the response.
    pub async fn call(&mut self, step: &Step) -> StepResponse {
        let step = self.resolver.resolve(step);
        if step.is_local()
            && let Err(status) = self.catch_up().await
        {
            return StepResponse::from_result(Err(status), StepResponse::Range);
        }
        let member = self.members.choose_mut(&mut self.random).expect("there is a member");
        let mut response = match step {
            Step::Range(request) => {
                StepResponse::from_result(member.kv.range(request).await, StepResponse::Range)
            }
            Step::Put(request) => StepResponse::from_result(member.kv.put(request).await, StepResponse::Put),
            Step::DeleteRange(request) => {
                StepResponse::from_result(member.kv.delete_range(request).await, StepResponse::DeleteRange)
            }
            Step::Txn(request) => StepResponse::from_result(member.kv.txn(request).await, StepResponse::Txn),
            Step::Compact(request) => {
                let response =
                    StepResponse::from_result(member.kv.compact(request).await, StepResponse::Compact);
                if matches!(response, StepResponse::Compact(_)) {
                    self.compacted = request.revision;
                    // etcd has the hash of a compaction only if it finishes before the next one begins. The refusal of
                    // a second compaction shows that the first has finished.
                    let again = CompactionRequest { physical: true, ..request };
                    member.kv.compact(again).await.expect_err("the revision is already compacted");
                }
                response
            }
            Step::HashKv(request) => {
                StepResponse::from_result(member.maintenance.hash_kv(request).await, StepResponse::HashKv)
            }
            Step::LeaseGrant(request) => {
                let is_server_chosen = request.id == 0;
                let response = StepResponse::from_result(
                    member.lease.lease_grant(request).await,
                    StepResponse::LeaseGrant,
                );
                if let (true, StepResponse::LeaseGrant(granted)) = (is_server_chosen, &response) {
                    self.resolver.chosen_leases.push(granted.id);
                }
                response
            }
            Step::LeaseRevoke(request) => {
                StepResponse::from_result(member.lease.lease_revoke(request).await, StepResponse::LeaseRevoke)
            }
            Step::LeaseTimeToLive(request) => StepResponse::from_result(
                member.lease.lease_time_to_live(request).await,
                StepResponse::LeaseTimeToLive,
            ),
            Step::LeaseLeases(request) => {
                StepResponse::from_result(member.lease.lease_leases(request).await, StepResponse::LeaseLeases)
            }
            Step::LeaseKeepAlive(request) => member.keep_alive_once(request).await,
            Step::WatchCreate(_) | Step::WatchCancel { .. } | Step::WatchProgress { .. } => {
                unreachable!("`watch` runs the watch steps")
            }
        };
        self.revision = response.header().map_or(self.revision, |header| header.revision.max(self.revision));
        self.resolver.normalize(response)
    }

    /// Runs a step if it is for watches, and waits for all events of open watches. The streams open with the first
    /// watch.
    pub async fn watch(&mut self, step: &Step) -> Result<Deliveries, Status> {
        let Self { revision, compacted, .. } = *self;
        let is_watch_step =
            matches!(step, Step::WatchCreate(_) | Step::WatchCancel { .. } | Step::WatchProgress { .. });
        if is_watch_step {
            self.catch_up().await?;
        }
        let streams = match (&mut self.streams, step) {
            (Some(streams), _) => streams,
            (closed, Step::WatchCreate(_)) => {
                // Watches can only request revisions that are not compacted.
                let start = compacted.max(self.resolver.start_revision + 1);
                let channels = [(); STREAMS].map(|()| {
                    let member = self.members.choose(&mut self.random).expect("there is a member");
                    member.server.channel.clone()
                });
                closed.insert(WatchStreams::open(channels, start, revision).await?)
            }
            (None, _) => return Ok(Deliveries::new()),
        };
        match self.resolver.resolve(step) {
            Step::WatchCreate(request) => streams.create(request, revision, compacted).await?,
            Step::WatchCancel { stream, id } => streams.cancel(stream, id).await?,
            Step::WatchProgress { stream } => streams.progress(stream, revision).await?,
            _ => {}
        }
        streams.wait_for_events(revision).await?;
        Ok(streams.deliveries(&self.resolver))
    }

    /// Compacts an empty store at its first revision. Otherwise etcd accepts a compaction at 0. It would then return
    /// the hash of that compaction for the current revision.
    pub async fn compact_first(&mut self) -> Result<(), Status> {
        self.any_member().kv.compact(CompactionRequest { revision: 1, physical: true }).await.map(drop)
    }

    /// Starts an operation sequence, whose revisions are relative to the store's current revision.
    pub async fn start_sequence(&mut self) -> Result<(), Status> {
        let request = RangeRequest { key: "x".into(), ..Default::default() };
        let header = self.any_member().kv.range(request).await?.into_inner().header.unwrap_or_default();
        self.resolver = Resolver { start_revision: header.revision, chosen_leases: Vec::new() };
        (self.revision, self.compacted) = (header.revision, header.revision);
        self.streams = None;
        Ok(())
    }

    /// Removes all keys, old revisions and leases.
    pub async fn clean_up(&mut self) -> Result<(), Status> {
        let everything =
            DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let deleted = self.any_member().kv.delete_range(everything).await?.into_inner();
        let revision = deleted.header.unwrap_or_default().revision;
        match self.any_member().kv.compact(CompactionRequest { revision, physical: true }).await {
            Err(status) if status.code() == Code::OutOfRange => {} // already compacted by the sequence
            other => drop(other?),
        }
        self.catch_up().await?;
        let leases = self.any_member().lease.lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
        for lease in leases {
            self.any_member().lease.lease_revoke(LeaseRevokeRequest { id: lease.id }).await?;
        }
        Ok(())
    }

    /// Calls the method at `path` with an empty message.
    pub async fn call_unknown_method(
        &mut self,
        path: &'static str,
    ) -> Result<Response<RangeResponse>, Status> {
        let mut client = tonic::client::Grpc::new(self.any_member().server.channel.clone());
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let codec = tonic_prost::ProstCodec::<RangeRequest, RangeResponse>::default();
        client.unary(Request::new(RangeRequest::default()), PathAndQuery::from_static(path), codec).await
    }
}
