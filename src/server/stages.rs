//! Starts the pipeline stages and connects them. Consensus, apply, watch and store each get a thread, in addition to
//! the front-end threads and the peer thread. *Jobs* are background tasks on the main runtime that are aborted at
//! shutdown.

mod corruption;
mod missing_members;
mod readiness;
mod root_user;
mod services;
mod serving_state;
mod standby;
mod standby_refusal;
mod threads;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use super::Error;
use super::apply_stage::{AlarmLog, ApplyStage, ApplyThread, CheckedBackup, StageObserver};
use super::certificates;
use super::consensus_thread::ConsensusThread;
use super::front_threads;
use super::open::{OpenedDataDir, ServerTls, membership_of};
use super::peer_thread::{PeerServing, PeerThread};
use super::save_members;
use super::startup::Startup;
use super::stop::{FrontEnd, RunningServer, StageExit};
use super::tuning::{
    budget, connection_options, hub_options, loop_options, persist_metrics, persist_options,
};
use super::vote_recorder::VoteRecorder;
use crate::api::front::connection_limits::ConnectionLimits;
use crate::api::front::dispatch::Observers;
use crate::api::front::in_flight::InFlight;
use crate::api::front::listener::{self, ServiceListener, Workers};
use crate::api::front::not_serving::ServingState;
use crate::api::front::startup_probes::StartupProbes;
use crate::api::rpc;
use crate::api::v2::AcceptedPasswords;
use crate::base::budget::Budget;
use crate::base::ids::{LogIndex, MemberId, Revision};
use crate::base::reply_queue::Outbox;
use crate::cluster::background;
use crate::cluster::background::quota::QuotaMonitor;
use crate::cluster::peers::Peers;
use crate::cluster::start::StartStatus;
use crate::config::Config;
use crate::net::Tls;
use crate::pipeline::apply::Applier;
use crate::pipeline::consensus::{Handle, Loop, LoopParts, Node, Progress, Stopper};
use crate::pipeline::persist::{Mailbox, Persist, PersistParts};
use crate::pipeline::watch as watching;
use crate::pipeline::watch::HubHandle;
use crate::state::Tables;
use crate::state::auth::{Passwords, Tokens};
use crate::state::mvcc::{Keyspace, Reader};
use crate::state::snapshot::Importer;
use crate::storage::Store;
use crate::storage::datadir::{DataDir, DivergedMark};
use crate::telemetry::metrics::Metrics;
use missing_members::MissingMembers;
use readiness::ReadinessCheck;
use threads::StageThreads;

pub(super) use root_user::check_root_password_file;
pub(super) use standby_refusal::refuse_standby_beside_etcd;

/// The running stages, before the server accepts clients.
pub struct Stages {
    data_dir: DataDir,
    server_tls: ServerTls,
    consensus: Handle,
    peers: Peers,
    /// The runtime for tasks that read messages from other members.
    consensus_runtime: tokio::runtime::Handle,
    peer_thread: Option<PeerThread>,
    stopper: Stopper,
    reader: Reader,
    tables: Tables,
    importer: Importer,
    watches: HubHandle,
    mailbox: Arc<Mailbox>,
    /// The compaction revision up to which old changes have been physically removed from the store.
    swept_through: watch::Receiver<Revision>,
    /// Limits how many snapshots clients may download at the same time.
    snapshots: Arc<Semaphore>,
    tokens: Tokens,
    passwords: Passwords,
    v2_passwords: Arc<AcceptedPasswords>,
    budget: Arc<Budget>,
    metrics: Metrics,
    observers: Observers,
    status: StartStatus,
    threads: Vec<JoinHandle<()>>,
    exits: mpsc::Receiver<StageExit>,
}

/// The handles and counters that one serving thread uses for its requests. Each thread has its own, because sharing a
/// counter between cores causes cache-line contention.
struct PerThread {
    consensus: Handle,
    metrics: Metrics,
    in_flight: InFlight,
}

/// The signals that close long-lived streams such as watches: shutdown, loss of the leader, and a member that is not
/// serving.
#[derive(Clone)]
struct StreamSignals {
    stopping: watch::Receiver<bool>,
    leaderless: watch::Receiver<bool>,
    serving_state: ServingState,
}

/// Starts the threads of the consensus, apply, store and watch stages.
///
/// # Errors
/// `Thread`.
pub(super) fn start(
    config: &Config,
    opened: OpenedDataDir,
    (server_tls, tokens, backup): (ServerTls, Tokens, Option<CheckedBackup>),
    observers: Observers,
    startup: &Startup,
) -> Result<Stages, Error> {
    let OpenedDataDir { data_dir, store, state, compaction_is_open, node, importer, metrics, removed } =
        opened;
    let (reader, applied, tables) = (state.keyspace.reader(), store.applied(), state.tables.clone());
    root_user::record_restored_users(config, applied, &tables.auth.now())?;
    let replayed_through = LogIndex(raft::Storage::last_index(node.log()).expect("the log is in memory"));
    let (peer_thread, peers, raft_thread, parts) =
        consensus(config, node, (&data_dir, removed, &tables), (&metrics, &server_tls.peers), startup)?;
    let LoopParts { handle: consensus, stopper, committed } = parts;
    let (consensus_runtime, progress) = (raft_thread.handle(), consensus.progress().clone());
    progress.set_applied(applied);
    progress.set_members(&tables.members);
    let (hub, hub_input, watches) = watching::connect(reader.clone(), hub_options(config));
    let hub = hub.with_auth(tables.auth.clone());
    let mailbox = Arc::new(Mailbox::default());
    let parts = persist_parts(store, &state.keyspace, &progress, &metrics);
    let (persist, swept_through) = Persist::new(parts, compaction_is_open);
    let persist = persist.with_wal_dir(data_dir.log()).with_partial_compactions(config.limits.quota_bytes);
    let alarm_log = AlarmLog::new(tables.alarms.clone(), reader.clone(), config.limits.quota_bytes);
    let apply = ApplyStage {
        applier: Applier::new(state, applied)
            .with_etcd(super::convert::etcd_settings(config, &data_dir.store())),
        mailbox: mailbox.clone(),
        hub: hub_input,
        outbox: Outbox::default(),
        progress,
        consensus: consensus.clone(),
        peers: peers.clone(),
        metrics: metrics.clone(),
        warn_after: config.warn.apply,
        format: data_dir.format().clone(),
        replayed_through,
        observer: StageObserver::new(alarm_log, metrics.apply_seconds.clone()),
    };
    let apply = apply.with_backup(backup, &data_dir)?.with_audit(&observers, data_dir.member());
    let apply = ApplyThread::new(apply, committed);
    let raft_thread = raft_thread.with_direct_apply(apply.direct_apply());
    let (options, store_queue, (exit_sender, exits)) =
        (persist_options(config), mailbox.clone(), mpsc::channel(4));
    let stages = StageThreads { exits: exit_sender, is_auto: startup.status.is_auto() };
    let threads = vec![
        stages.start("consensus", raft_thread, |consensus| consensus.run())?,
        stages.start("apply", apply, |apply| apply.run())?,
        stages.start("watch", hub, |hub| hub.run())?,
        stages.start("store", persist, move |persist| persist.run(&store_queue, &options))?,
    ];
    Ok(Stages {
        data_dir,
        server_tls,
        consensus,
        peers,
        consensus_runtime,
        peer_thread: Some(peer_thread),
        stopper,
        reader,
        tables,
        importer,
        watches,
        mailbox,
        swept_through,
        snapshots: Arc::new(Semaphore::new(rpc::MAX_SNAPSHOTS)),
        tokens,
        passwords: Passwords::new(config.auth.bcrypt_cost),
        v2_passwords: Arc::default(),
        budget: budget(&metrics),
        metrics,
        observers,
        status: startup.status.clone(),
        threads,
        exits,
    })
}

fn persist_parts(
    store: Arc<dyn Store>,
    keyspace: &Keyspace,
    progress: &Arc<Progress>,
    metrics: &Metrics,
) -> PersistParts {
    PersistParts {
        store,
        reader: keyspace.reader(),
        write_buffer: keyspace.write_buffer(),
        progress: progress.clone(),
        metrics: persist_metrics(metrics),
    }
}

/// Creates the consensus loop and the peer connections, without starting their threads. Members in `removed`, whose
/// removal is in the WAL, get no connection.
fn consensus(
    config: &Config,
    node: Node,
    (data_dir, removed, tables): (&DataDir, BTreeSet<MemberId>, &Tables),
    (metrics, tls): (&Metrics, &Tls),
    startup: &Startup,
) -> Result<(PeerThread, Peers, ConsensusThread, LoopParts), Error> {
    let peer_thread = PeerThread::new()?;
    let (runtime, tables) = (peer_thread.handle(), tables.clone());
    let peers = Peers::new(data_dir, removed, runtime, tables, (metrics.clone(), tls.clone()));
    startup.update_trusted_peers(&peers);
    if config.member.mixes_with_untested_etcd {
        peers.allow_untested_etcd();
    }
    let members_at_join = membership_of(data_dir.found());
    let seconds = metrics.request_seconds.clone();
    let record_votes = || VoteRecorder::start(data_dir.vote_file(), config.raft.heartbeat);
    let has_vote_file = data_dir.vote_file().read().is_some();
    let recorder = has_vote_file.then(record_votes).transpose()?;
    let (consensus_loop, parts) = Loop::new(node, loop_options(config), seconds, |consensus| {
        let outbound = Box::new(peers.outbound(consensus, members_at_join));
        match recorder {
            Some(recorder) => recorder.wrap_transport(outbound),
            None => outbound,
        }
    });
    if config.member.is_standby {
        let standby = &parts.handle.progress().standby;
        standby.enable(data_dir.member());
        if DivergedMark::of(data_dir.root()).reason().is_some() {
            standby.mark_diverged();
        }
    }
    metrics.avoid_leading.set(config.member.avoids_leading.into());
    Ok((peer_thread, peers, ConsensusThread::new(consensus_loop)?, parts))
}

fn addresses_of(listeners: &[ServiceListener]) -> std::io::Result<Vec<SocketAddr>> {
    listeners.iter().filter_map(|listener| listener.socket.address().transpose()).collect()
}

impl Stages {
    /// Starts serving peers and health probes immediately, and clients once this member is ready.
    ///
    /// # Errors
    /// See `become_ready`; `Thread`, `Listen`.
    pub(super) async fn serve(
        mut self,
        config: &Config,
        listeners: Vec<ServiceListener>,
        connection_limits: ConnectionLimits,
        (startup, client_probes): (Startup, StartupProbes),
    ) -> Result<RunningServer, Error> {
        let (stop, stopping) = watch::channel(false);
        let (leaderless_sender, leaderless) = watch::channel(false);
        let signals =
            StreamSignals { stopping: stopping.clone(), leaderless, serving_state: ServingState::default() };
        let options = connection_options(config);
        let (for_peers, listeners): (Vec<_>, Vec<_>) =
            listeners.into_iter().partition(|listener| listener.serves.peer && !listener.serves.grpc);
        let (consensus, metrics) = (self.consensus.clone(), self.metrics.clone());
        let for_members = PerThread { consensus, metrics, in_flight: InFlight::default() };
        let mut in_flight = vec![for_members.in_flight.clone()];
        let (stop_peers, peers_stopping) = watch::channel(false);
        let for_members = Arc::new(self.dispatcher(config, for_members, signals.clone()));
        let track_state = serving_state::run(signals.clone(), for_members.http.clone(), self.peers.clone());
        let peer_thread = self.peer_thread.take().expect("serve is called once").start(PeerServing {
            listeners: for_peers,
            dispatcher: for_members,
            options,
            connection_limits: connection_limits.clone(),
            stopping: peers_stopping,
        })?;
        let addresses = addresses_of(&listeners)?;
        let (for_probes, for_clients): (Vec<_>, Vec<_>) =
            listeners.into_iter().partition(|listener| listener.serves.is_for_probes());
        let (mut client_workers, mut queues) = Workers::new(front_threads::count());
        client_workers.serving_state = signals.serving_state.clone();
        // Health probes get their own thread, so that client load cannot delay them.
        let (probe_workers, probe_queues) = Workers::new(usize::from(!for_probes.is_empty()));
        queues.extend(probe_queues);
        let mut jobs = self.start_early_jobs(config, startup);
        let threads = front_threads::begin(queues, &stopping, |queue| {
            let handles = self.for_one_thread();
            in_flight.push(handles.in_flight.clone());
            let dispatcher = Arc::new(self.dispatcher(config, handles, signals.clone()));
            jobs.spawn(dispatcher.connections.clone().disconnect_when_blocked(config.raft.request_timeout()));
            listener::serve(queue, dispatcher, options, stopping.clone())
        })?;
        let accept = |listeners: Vec<ServiceListener>, workers: Workers| {
            let (workers, limits) = (Arc::new(workers), &connection_limits);
            for socket in listeners {
                tokio::spawn(listener::accept(socket, workers.clone(), limits.clone(), stopping.clone()));
            }
        };
        // As in etcd, probes and metrics scrapes are served while the member waits for its peers, but clients are not.
        accept(for_probes, probe_workers);
        self.become_ready(config).await?;
        let corruption = self.start_corruption_checks(config, &mut jobs).await?;
        tracing::info!(users = self.tables.auth.is_enabled(), "protections");
        drop(client_probes);
        self.status.mark_serving(self.reader.revision().0);
        tokio::spawn(track_state);
        accept(for_clients, client_workers);
        self.start_jobs(&mut jobs, config, leaderless_sender);
        Ok(RunningServer {
            front: FrontEnd { stop, in_flight, threads, addresses, jobs },
            data_dir: self.data_dir,
            consensus: self.consensus,
            removed: self.peers.removed(),
            lost_data: self.peers.lost_data(),
            corruption,
            stop_peers,
            peer_thread,
            stopper: self.stopper,
            leases: self.tables.leases,
            members: self.tables.members,
            mailbox: self.mailbox,
            reader: self.reader,
            observers: self.observers,
            threads: self.threads,
            exits: self.exits,
        })
    }

    /// Starts the background jobs that must already run while this member waits for its peers.
    fn start_early_jobs(&self, config: &Config, startup: Startup) -> JoinSet<()> {
        let mut jobs = JoinSet::new();
        jobs.spawn(MissingMembers::of(self).run());
        if config.member.is_standby {
            jobs.spawn(standby::run(
                self.consensus.clone(),
                self.metrics.clone(),
                ReadinessCheck::of(self, config),
            ));
        }
        jobs.spawn(certificates::run(self.server_tls.clone(), self.metrics.clone()));
        jobs.spawn(startup.monitor(self.reporter(config, &self.consensus), self.peers.clone()));
        jobs
    }

    fn start_jobs(&self, jobs: &mut JoinSet<()>, config: &Config, leaderless_sender: watch::Sender<bool>) {
        let (consensus, election_timeout) = (self.consensus.clone(), config.raft.election_timeout);
        jobs.spawn(background::leader::run(consensus, election_timeout, leaderless_sender));
        let (peers, members) = (self.peers.clone(), self.tables.members.clone());
        jobs.spawn(background::stalled_loop::run(self.consensus.clone(), peers, members));
        let leader = self.leader(config, (&self.consensus, &self.metrics));
        jobs.spawn(leader.clone().enforce_desired_size());
        jobs.spawn(background::leases::run(
            self.tables.leases.clone(),
            self.consensus.clone(),
            self.metrics.clone(),
            move |term| leader.lead(term),
        ));
        jobs.spawn(self.budget.clone().watch_shortages());
        jobs.spawn(background::tokens::run(self.tables.auth.sessions().clone(), self.tokens.clone()));
        jobs.spawn(certificates::warn_about_peer_port(
            self.server_tls.clone(),
            self.tables.auth.clone(),
            config.open_peer_port_warning(),
        ));
        jobs.spawn(save_members::run(self.tables.members.clone(), self.data_dir.known().clone()));
        let prefix = config.metrics_prefix.clone();
        jobs.spawn(background::usage::run(self.reader.clone(), self.metrics.clone(), prefix));
        if let Some(quota_bytes) = config.limits.quota_bytes {
            let monitor = QuotaMonitor {
                reader: self.reader.clone(),
                consensus: self.consensus.clone(),
                alarms: self.tables.alarms.clone(),
                members: self.tables.members.clone(),
                member: self.data_dir.member(),
                quota_bytes,
                auto_disarm: config.clears_nospace_alarm,
            };
            jobs.spawn(monitor.run());
            if let Some(keep) = config.retention_when_full {
                let (reader, consensus, removed) =
                    (self.reader.clone(), self.consensus.clone(), self.swept_through.clone());
                jobs.spawn(background::auto_compact::run_when_full(
                    keep,
                    quota_bytes,
                    reader,
                    consensus,
                    removed,
                ));
            }
        }
        if config.listen.v2 {
            jobs.spawn(
                self.services(config, &self.for_one_thread())
                    .v2_api(self.v2_passwords.clone())
                    .expire_directories(),
            );
        }
        if let Some(keep) = config.auto_compaction {
            jobs.spawn(background::auto_compact::run(keep, self.reader.clone(), self.consensus.clone()));
        }
        if config.member.promote_when_ready {
            let (leader, local_id) =
                (self.leader_client(config, (&self.consensus, &self.metrics)), self.data_dir.member());
            let promote = move || {
                let leader = leader.clone();
                async move { leader.promote(local_id).await }
            };
            jobs.spawn(background::promote::run(self.consensus.clone(), promote));
        }
    }

    fn for_one_thread(&self) -> PerThread {
        let metrics = self.metrics.for_one_thread();
        let consensus = self.consensus.for_one_thread(metrics.request_seconds.clone());
        PerThread { consensus, metrics, in_flight: InFlight::default() }
    }
}
