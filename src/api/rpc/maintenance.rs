//! The maintenance service: status, alarms, hashes, snapshots, defragmentation, leadership transfer and downgrades.

use std::pin::Pin;
use std::sync::Arc;

use tokio::sync::{Semaphore, oneshot};
use tokio_stream::Stream;
use tonic::{Request, Response, Status};

use super::context::log_administration;
use super::guard::{Guard, Rule};
use super::header::Headers;
use super::move_leader::move_leader;
use super::snapshot;
use crate::base::ids::{MemberId, Revision};
use crate::base::long_work;
use crate::base::version::{CLUSTER_VERSION, DOWNGRADE_VERSION, reported_version};
use crate::client_error::{ClientError, UNKNOWN_METHOD, read_error_status, standby_diverged, wrong_outcome};
use crate::cluster::peers::Peers;
use crate::pipeline::consensus::Handle;
use crate::pipeline::persist::Mailbox;
use crate::state::alarm::Alarms;
use crate::state::command::{Kind, Outcome};
use crate::state::members::Members;
use crate::state::mvcc::{HashKv, Reader};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::phases::CallPhase;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::etcdserverpb::downgrade_request::DowngradeAction;
use crate::wire::etcdserverpb::maintenance_server::Maintenance;
use crate::wire::membershippb::DowngradeInfoSetRequest;

/// The maintenance service. Cheap to clone.
#[derive(Clone)]
pub struct MaintenanceService {
    pub consensus: Handle,
    pub headers: Headers,
    pub reader: Reader,
    pub alarms: Alarms,
    pub members: Members,
    pub mailbox: Arc<Mailbox>,
    pub quota_bytes: Option<u64>,
    pub metrics: Metrics,
    /// Limits concurrent Snapshot calls. Each call holds one permit.
    pub snapshots: Arc<Semaphore>,
    pub peers: Peers,
    pub guard: Guard,
}

impl MaintenanceService {
    fn errors(&self) -> Vec<String> {
        let mut errors = Vec::new();
        if self.consensus.status().leader == MemberId(0) {
            errors.push(ClientError::NoLeader.text().to_owned());
        }
        for alarm in self.alarms.list(pb::AlarmType::None) {
            let kind = alarm.alarm().as_str_name();
            errors.push(format!("memberID:{} alarm:{kind} ", alarm.member_id));
        }
        errors
    }

    /// Hashes the key space at `revision`. The work runs on a blocking thread, because it reads the whole key space.
    async fn hash_at(&self, revision: i64) -> Result<HashKv, Status> {
        let reader = self.reader.clone();
        // If the caller cancels, this future and `_waiting` are dropped. That closes the channel, which stops the
        // hashing.
        let (caller, _waiting) = oneshot::channel::<()>();
        let hashed = long_work::hash(move || reader.hash_kv_while(revision, &|| !caller.is_closed())).await?;
        Ok(hashed.map_err(read_error_status)?.expect("the caller still waits"))
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let rule = if request.action() == AlarmAction::Get { Rule::User } else { Rule::Admin };
        self.guard.check_linearizable(rule, &extensions).await?;
        if AlarmAction::try_from(request.action).is_err() {
            // As in etcd, an unknown action does nothing and returns no alarms.
            return Ok(Response::new(pb::AlarmResponse {
                header: Some(self.headers.now()),
                alarms: Vec::new(),
            }));
        }
        let _phase = CallPhase::Consensus.enter();
        let outcome = self.consensus.propose(Kind::Alarm(request).into()).await;
        let Outcome::Alarm(mut response) = outcome.map_err(ClientError::from)? else {
            return Err(wrong_outcome("Alarm"));
        };
        self.headers.fill(&mut response.header);
        Ok(Response::new(response))
    }

    async fn status(
        &self,
        _request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let (status, sizes) = (self.consensus.status(), self.reader.sizes());
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let downgrade = self.members.now().downgrade().map(ToOwned::to_owned);
        Ok(Response::new(pb::StatusResponse {
            header: Some(self.headers.now()),
            version: reported_version(self.members.now().mixed()).to_owned(),
            db_size: signed(sizes.on_disk),
            leader: status.leader.0,
            raft_index: status.committed.index.0,
            raft_term: status.term.0,
            raft_applied_index: status.applied.index.0,
            errors: self.errors(),
            db_size_in_use: signed(sizes.in_use),
            is_learner: status.is_learner,
            storage_version: self.members.now().mixed().unwrap_or(CLUSTER_VERSION).to_owned(),
            db_size_quota: self.quota_bytes.map_or(-1, signed),
            downgrade_info: Some(pb::DowngradeInfo {
                enabled: downgrade.is_some(),
                target_version: downgrade.unwrap_or_default(),
            }),
        }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        log_administration(&request, "Defragment");
        let timer = self.metrics.defragment_seconds.start_timer();
        let done = self.mailbox.defragment().await;
        timer.observe_duration();
        match done {
            Ok(Ok(())) => Ok(Response::new(pb::DefragmentResponse::default())),
            Ok(Err(fault)) => Err(Status::unknown(format!("decklog: {fault}"))),
            Err(_stopping) => Err(ClientError::Stopped.into()),
        }
    }

    /// Hashes only the key space. The store has no database file that could be compared with etcd's.
    async fn hash(&self, _request: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        let timer = self.metrics.hash_seconds.start_timer();
        let hash = self.hash_at(0).await?.hash;
        timer.observe_duration();
        Ok(Response::new(pb::HashResponse { header: Some(self.headers.now()), hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let timer = self.metrics.hash_revision_seconds.start_timer();
        let HashKv { hash, compacted: Revision(compact_revision), revision: Revision(hash_revision) } =
            self.hash_at(request.into_inner().revision).await?;
        timer.observe_duration();
        let header = Some(self.headers.now());
        Ok(Response::new(pb::HashKvResponse { header, hash, compact_revision, hash_revision }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        log_administration(&request, "Snapshot");
        if self.consensus.progress().standby.has_diverged() {
            return Err(standby_diverged());
        }
        let permit = self.snapshots.clone().try_acquire_owned().map_err(|_all_taken| {
            let limit = snapshot::MAX_SNAPSHOTS;
            Status::resource_exhausted(format!(
                "decklog: {limit} snapshots are already in progress: try again later"
            ))
        })?;
        let source = self.consensus.provide_snapshot().await.map_err(ClientError::from)?;
        Ok(Response::new(Box::pin(snapshot::stream(source, permit))))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        log_administration(&request, "MoveLeader");
        let target = MemberId(request.into_inner().target_id);
        move_leader(&self.consensus, &self.members, target).await?;
        Ok(Response::new(pb::MoveLeaderResponse::default()))
    }

    /// Validates, enables or cancels a downgrade. Enabling only records the target version, which each member's status
    /// then shows. The data is not converted, because etcd takes over from a snapshot.
    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        log_administration(&request, "Downgrade");
        let pb::DowngradeRequest { action, version } = request.into_inner();
        let action = DowngradeAction::try_from(action).map_err(|_none| Status::unknown(UNKNOWN_METHOD))?;
        let target = if action == DowngradeAction::Cancel { None } else { Some(downgrade_target(&version)?) };
        self.consensus.read_barrier().await.map_err(ClientError::from)?;
        if target.is_some() {
            super::migration::refuse_while_mixed(&self.consensus, "a downgrade")?;
        }
        let current = self.members.now().downgrade().map(ToOwned::to_owned);
        match &target {
            None if current.is_none() => return Err(ClientError::NoInflightDowngrade.into()),
            Some(target) if target != DOWNGRADE_VERSION => {
                return Err(ClientError::InvalidDowngradeTargetVersion.into());
            }
            Some(_) if current.is_some() => return Err(ClientError::DowngradeInProcess.into()),
            _ => {}
        }
        if action != DowngradeAction::Validate {
            let (enabled, ver) = (target.is_some(), target.unwrap_or_default());
            let change = Kind::Downgrade(DowngradeInfoSetRequest { enabled, ver });
            self.consensus.propose(change.into()).await.map_err(ClientError::from)?;
        }
        let version = CLUSTER_VERSION.trim_end_matches(".0").to_owned();
        Ok(Response::new(pb::DowngradeResponse { header: Some(self.headers.now()), version }))
    }
}

/// Normalizes a downgrade version to `MAJOR.MINOR.0`, ignoring any patch version. As in etcd, the input must be numbers
/// separated by dots.
fn downgrade_target(version: &str) -> Result<String, Status> {
    let numbers: Option<Vec<u64>> = version.split('.').map(|number| number.parse().ok()).collect();
    match numbers.as_deref() {
        Some([major, minor] | [major, minor, _]) => Ok(format!("{major}.{minor}.0")),
        _ => Err(ClientError::WrongDowngradeVersionFormat.into()),
    }
}
