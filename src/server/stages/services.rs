//! Builds the gRPC and HTTP services for one serving thread, and connects them to the running stages.

use std::sync::Arc;

use http::Extensions;

use super::{PerThread, Stages, StreamSignals};
use crate::api::front::dispatch::Dispatcher;
use crate::api::front::handlers::Services;
use crate::api::front::http::{HttpAccess, HttpEndpoints};
use crate::api::front::peer_http::PeerEndpoints;
use crate::api::rpc;
use crate::cluster::leader::Leader;
use crate::cluster::peers::{JoinPolicy, PeerService};
use crate::cluster::start::Reporter;
use crate::config::Config;
use crate::pipeline::consensus::Handle;
use crate::telemetry::metrics::{GaugeSources, Metrics};

const MEBIBYTE: usize = 1 << 20;

impl Stages {
    pub(super) fn dispatcher(
        &self,
        config: &Config,
        handles: PerThread,
        signals: StreamSignals,
    ) -> Dispatcher {
        let sample = GaugeSources {
            member: self.data_dir.member(),
            consensus: handles.consensus.clone(),
            reader: self.reader.clone(),
            alarms: self.tables.alarms.clone(),
            auth: self.tables.auth.clone(),
            watches: self.watches.clone(),
            quota_bytes: config.limits.quota_bytes,
        };
        let http = HttpEndpoints {
            consensus: handles.consensus.clone(),
            reader: self.reader.clone(),
            alarms: self.tables.alarms.clone(),
            metrics: self.metrics.clone(),
            sample,
            access: HttpAccess::new(config),
        };
        let peer = PeerService {
            peers: self.peers.clone(),
            consensus_runtime: self.consensus_runtime.clone(),
            consensus: handles.consensus.clone(),
            members: self.tables.members.clone(),
            importer: self.importer.clone(),
            leader: self.leader(config, (&handles.consensus, &handles.metrics)),
            join_policy: self.join_policy(config),
        };
        let services = self.services(config, &handles);
        Dispatcher {
            peer: peer.clone().server(),
            members: peer,
            budget: self.budget.clone(),
            v2: config.listen.v2.then(|| Arc::new(services.v2_api(self.v2_passwords.clone()))),
            services,
            http,
            reporter: self.reporter(config, &handles.consensus),
            serves_ui: config.serves_ui,
            copy: config.copy,
            takes_json: config.listen.json,
            peer_http: PeerEndpoints {
                cluster: self.data_dir.cluster(),
                members: self.tables.members.clone(),
            },
            metrics: handles.metrics,
            observers: self.observers.clone(),
            consensus: handles.consensus,
            connections: Arc::default(),
            in_flight: handles.in_flight,
            max_request_bytes: config.limits.max_request_bytes,
            stopping: signals.stopping,
            leaderless: signals.leaderless,
            serving_state: signals.serving_state,
        }
    }

    fn join_policy(&self, config: &Config) -> Arc<JoinPolicy> {
        let (auth, tls) = (self.tables.auth.clone(), self.server_tls.clone());
        Arc::new(JoinPolicy::new(config, auth, tls.peers, tls.clients))
    }

    pub(super) fn reporter(&self, config: &Config, consensus: &Handle) -> Reporter {
        Reporter {
            identity: self.data_dir.identity().clone(),
            known: self.data_dir.known().clone(),
            consensus: consensus.clone(),
            members: self.tables.members.clone(),
            reader: self.reader.clone(),
            max_learners: config.member.max_learners,
            status: self.status.clone(),
        }
    }

    pub(super) fn leader(&self, config: &Config, (consensus, metrics): (&Handle, &Metrics)) -> Leader {
        Leader {
            own: self.data_dir.member(),
            consensus: consensus.clone(),
            leases: self.tables.leases.clone(),
            members: self.tables.members.clone(),
            metrics: metrics.clone(),
            extension: config.raft.election_timeout,
            strict: config.member.strict_reconfig_check,
            max_learners: config.member.max_learners,
        }
    }

    pub(super) fn leader_client(&self, config: &Config, handles: (&Handle, &Metrics)) -> rpc::LeaderClient {
        rpc::LeaderClient { own: self.leader(config, handles), peers: self.peers.clone() }
    }

    fn guard(&self, config: &Config, consensus: &Handle) -> rpc::Guard {
        rpc::Guard {
            auth: self.tables.auth.clone(),
            leases: self.tables.leases.clone(),
            consensus: consensus.clone(),
            tokens: self.tokens.clone(),
            accepts_certificate_names: config.client_tls.client_cert_auth,
        }
    }

    fn maintenance(
        &self,
        config: &Config,
        handles: &PerThread,
        (headers, guard): (rpc::Headers, rpc::Guard),
    ) -> rpc::MaintenanceService {
        let (consensus, reader, metrics) = (&handles.consensus, &self.reader, &handles.metrics);
        rpc::MaintenanceService {
            consensus: consensus.clone(),
            headers,
            reader: reader.clone(),
            alarms: self.tables.alarms.clone(),
            members: self.tables.members.clone(),
            mailbox: self.mailbox.clone(),
            quota_bytes: config.limits.quota_bytes,
            metrics: metrics.clone(),
            snapshots: self.snapshots.clone(),
            peers: self.peers.clone(),
            guard,
        }
    }

    pub(super) fn services(&self, config: &Config, handles: &PerThread) -> Services {
        let (consensus, reader, metrics) = (&handles.consensus, &self.reader, &handles.metrics);
        let headers = rpc::Headers {
            cluster: self.data_dir.cluster(),
            member: self.data_dir.member(),
            consensus: consensus.clone(),
            reader: reader.clone(),
        };
        let quota = rpc::Quota {
            reader: reader.clone(),
            consensus: consensus.clone(),
            alarms: self.tables.alarms.clone(),
            member: self.data_dir.member(),
            limit: config.limits.quota_bytes,
        };
        let guard = self.guard(config, consensus);
        let kv = rpc::KvService {
            consensus: consensus.clone(),
            reader: reader.clone(),
            prefix_quotas: config.prefix_quotas.clone(),
            headers: headers.clone(),
            quota: quota.clone(),
            removed_through: self.swept_through.clone(),
            max_txn_ops: config.limits.max_txn_ops,
            max_request_bytes: config.limits.max_request_bytes,
            serves_ui: config.serves_ui,
            metrics: metrics.clone(),
            guard: guard.clone(),
        };
        let watch = rpc::WatchService {
            hub: self.watches.clone(),
            headers: headers.clone(),
            max_fragment_bytes: config.limits.max_request_bytes.saturating_add(MEBIBYTE / 2),
            metrics: metrics.clone(),
            guard: guard.clone(),
        };
        let lease = rpc::LeaseService {
            consensus: consensus.clone(),
            headers: headers.clone(),
            leases: self.tables.leases.clone(),
            leader: self.leader_client(config, (consensus, metrics)),
            quota,
            min_ttl: config.raft.min_lease_ttl(),
            metrics: metrics.clone(),
            guard: guard.clone(),
        };
        let cluster = rpc::ClusterService {
            consensus: consensus.clone(),
            headers: headers.clone(),
            members: self.tables.members.clone(),
            leader: self.leader_client(config, (consensus, metrics)),
        };
        let hub = self.watches.clone();
        let queue =
            rpc::WaitQueues { kv: kv.clone(), lease: lease.clone(), hub, extensions: Extensions::default() };
        Services {
            kv,
            watch,
            lease,
            cluster,
            maintenance: self.maintenance(config, handles, (headers.clone(), guard.clone())),
            auth: rpc::AuthService { headers, guard, passwords: self.passwords.clone() },
            lock: rpc::LockService(queue.clone()),
            election: rpc::ElectionService(queue),
            health: rpc::HealthService,
        }
    }
}
