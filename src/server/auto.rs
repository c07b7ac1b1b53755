//! Carries out the decisions of `--initial-cluster-state=auto`, until the data directory has a member that may start.
//! `cluster/auto` has the rules.

mod backup;
mod returning;
mod survivor;

use std::time::{Duration, Instant};

use super::bootstrap::new_incarnation;
use super::open::ServerTls;
use super::{Error, certificates};
use crate::api::front::dispatch::HttpScope;
use crate::api::front::listener::ServiceListener;
use crate::api::front::startup_probes::StartupProbes;
use crate::base::ids::{ClusterId, MemberId};
use crate::cluster::auto::{
    self, Applicant, ApplicantSettings, AutoNotes, AutoStatus, ClusterView, FoundingPlan, Holding,
    ListedMember, MemberReport, NextStep, SurveyRound, WaitLog,
};
use crate::config::{AutoConfig, Config, InitialMember};
use crate::net::Tls;
use crate::storage::datadir::{self, MemberIdentity, VacantDirectory};
use crate::telemetry::metrics::Metrics;
use crate::wire::log::member_change::Kind as Change;
use backup::BackupReader;
pub(super) use survivor::continues_alone;

/// The pause between two rounds grows while nothing changes.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// A learner that is silent for this many election timeouts makes room for another one.
const PATIENCE_ELECTIONS: u32 = 10;

/// The start of a member with `auto`. Until clients are served, their URLs answer probes.
pub(super) struct AutoStart {
    pub status: AutoStatus,
    for_clients: Option<StartupProbes>,
}

/// A process on its way into a cluster.
struct Application<'a> {
    config: &'a Config,
    auto: &'a AutoConfig,
    status: &'a AutoStatus,
    tls: &'a Tls,
    applicant: Applicant,
    /// The notes that the directory has.
    stored: Option<AutoNotes>,
    /// The member whose data is still in the directory.
    removed: Option<MemberId>,
    directory: VacantDirectory,
    backup: BackupReader,
    log: WaitLog,
}

impl AutoStart {
    /// Begins to answer probes and other members. The second value is dropped when the server takes over their sockets.
    ///
    /// # Errors
    /// `Thread`.
    pub fn begin(listeners: &[ServiceListener], metrics: &Metrics) -> Result<(Self, StartupProbes), Error> {
        let status = AutoStatus::new();
        let (others, for_clients): (Vec<_>, Vec<_>) =
            listeners.iter().partition(|listener| listener.serves.peer || listener.serves.is_for_probes());
        let for_clients = for_clients.into_iter().filter(|listener| listener.serves.http != HttpScope::None);
        let for_clients = StartupProbes::begin_on(for_clients, metrics, Some(status.clone()))?;
        let early = StartupProbes::begin_on(others.into_iter(), metrics, Some(status.clone()))?;
        Ok((Self { status, for_clients: Some(for_clients) }, early))
    }

    /// See `decide`. The wait may outlast a certificate, so changed ones are read meanwhile.
    pub async fn new_identity(
        &self,
        config: &Config,
        tls: &ServerTls,
        metrics: &Metrics,
    ) -> Result<Option<MemberIdentity>, Error> {
        let auto = config.member.auto.as_ref().expect("only a member with auto begins this start");
        tokio::select! {
            biased;
            decided = decide(config, auto, &self.status, &tls.peers) => decided,
            () = certificates::run(tls.clone(), metrics.clone()) => unreachable!("it runs until it is dropped"),
        }
    }

    pub fn begin_to_serve(&mut self) {
        self.for_clients = None;
        self.status.begin_to_serve();
    }
}

/// Returns the identity of a new member, or `None` when the directory holds a member. Waits as long as that takes.
///
/// # Errors
/// `DataDir`; `FirstStart` for flags that do not fit the directory.
async fn decide(
    config: &Config,
    auto: &AutoConfig,
    status: &AutoStatus,
    tls: &Tls,
) -> Result<Option<MemberIdentity>, Error> {
    if config.member.force_new_cluster && !datadir::lacks_log(config) {
        let reason = "with --initial-cluster-state=auto, --force-new-cluster is only for a lost raft log: a flag that \
                      stays set would discard the other members at each start. Remove it. After the loss of a \
                      majority, the log names a code for --continue-alone";
        return Err(Error::Stage { stage: "the start", reason: reason.to_owned() });
    }
    let mut stored = read_notes(config)?;
    let mut removed = None;
    if datadir::is_initialised(&config.data_dir) {
        // The start reports an identity that cannot be read.
        let Ok(identity) = datadir::identity(&config.data_dir) else {
            status.publish(unopened(config, auto));
            return Ok(None);
        };
        if stored.as_ref().is_none_or(|notes| notes.removed != Some(identity.member.0)) {
            status.publish(unopened(config, auto));
            if returning::is_still_member(config, &identity, status, tls).await? {
                return Ok(None);
            }
            tracing::warn!("this member was removed while it was down, and waits until a cluster wants it");
            note_removal(config)?;
            stored = read_notes(config)?;
        }
        removed = Some(identity.member);
    }
    if let Some(contradiction) = &auto.contradiction {
        return Err(Error::FirstStart(contradiction.clone()));
    }
    if removed.is_none() {
        if stored.as_ref().and_then(|notes| notes.founded.as_ref()).is_some_and(|plan| plan.point.is_some()) {
            VacantDirectory::discard_restore(config)?;
        }
        datadir::prepare_first_start(config)?;
    }
    let notes = stored.clone().unwrap_or_else(|| AutoNotes { id: new_id(), ..AutoNotes::default() });
    let application = Application {
        applicant: Applicant::new(settings(config, auto), notes, removed.is_some()),
        directory: VacantDirectory::lock(config)?,
        backup: BackupReader::new(config),
        log: WaitLog::default(),
        config,
        auto,
        status,
        tls,
        stored,
        removed,
    };
    application.run().await
}

/// Records that the member in the data directory was removed, so that the next start waits until a cluster wants it.
/// Returns `false` without `--initial-cluster-state=auto`, and records nothing then.
///
/// # Errors
/// `DataDir`.
pub fn note_removal(config: &Config) -> Result<bool, Error> {
    if config.member.auto.is_none() {
        return Ok(false);
    }
    let identity = datadir::identity(&config.data_dir)?;
    let seen = known_members(config, &identity)?.into_iter().flat_map(|member| member.peer_urls);
    let (removed, cluster) = (Some(identity.member.0), Some(identity.cluster.0));
    write_notes(config, &AutoNotes { id: new_id(), removed, cluster, seen: seen.collect(), founded: None })?;
    Ok(true)
}

/// The members of the cluster, as the data directory last knew them.
fn known_members(config: &Config, identity: &MemberIdentity) -> Result<Vec<InitialMember>, Error> {
    let known = datadir::KnownMembers::of(&datadir::Places::of(&config.data_dir, None).home)?;
    Ok(known.members().unwrap_or_else(|| identity.members.clone()))
}

/// The plan by which the member in the directory has founded this cluster.
pub(super) fn founding_plan(config: &Config, cluster: ClusterId) -> Option<FoundingPlan> {
    config.member.auto.as_ref()?;
    // The start has read the same file, and reported its error.
    read_notes(config).ok()??.founded.filter(|plan| plan.cluster() == cluster.0)
}

impl Application<'_> {
    async fn run(mut self) -> Result<Option<MemberIdentity>, Error> {
        let began = Instant::now();
        self.store_notes()?;
        loop {
            self.status.publish(self.applicant.report());
            self.applicant.add_callers(self.status.take_callers());
            let answers =
                auto::survey(&self.applicant.urls_to_ask(), self.auto.service.as_ref(), self.tls).await;
            // A member that has called during the survey must be asked before a founding.
            self.applicant.add_callers(self.status.take_callers());
            let (content, now) = (self.backup.content(), began.elapsed());
            let backup = content.as_ref();
            let step =
                self.applicant.decide(&SurveyRound { answers: &answers, backup, now, spare_id: new_id() });
            self.store_notes()?;
            self.status.publish(self.applicant.report());
            match step {
                NextStep::Found(plan) if plan.point.is_none() => return Ok(Some(self.found(&plan))),
                NextStep::Found(plan) if self.restore(&plan).await? => return Ok(None),
                NextStep::Found(_) => {}
                NextStep::Enter(view) => return self.enter(&view).map(Some),
                NextStep::Request(view, change) => self.request(&view, change).await,
                NextStep::ReadBackup => self.backup.read().await,
                NextStep::Repeat => tokio::time::sleep(MIN_PAUSE).await,
                NextStep::Wait(reason) => self.wait(&reason).await,
            }
        }
    }

    fn store_notes(&mut self) -> Result<(), Error> {
        if self.stored.as_ref() != Some(self.applicant.notes()) {
            write_notes(self.config, self.applicant.notes())?;
            self.stored = Some(self.applicant.notes().clone());
        }
        Ok(())
    }

    async fn wait(&mut self, reason: &str) {
        self.status.wait_because(reason);
        let unchanged = self.log.note(reason);
        tokio::time::sleep((unchanged / 10).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }

    async fn request(&mut self, view: &ClusterView, change: Change) {
        let what = match &change {
            Change::Remove(id) if view.member(*id).is_some_and(|it| it.has_any(&self.auto.urls)) => {
                format!("remove the old id {id:x} of this member")
            }
            Change::Remove(id) => format!("remove the silent learner {id:x}"),
            _ => "add this member as a learner".to_owned(),
        };
        match auto::request_change(view, &self.auto.urls, change, self.tls).await {
            Ok(()) => {
                tracing::info!(change = what, "the cluster has accepted a membership change");
                tokio::time::sleep(MIN_PAUSE).await;
            }
            Err(error) => {
                let remedy = match view.own {
                    0 => "If the leader runs etcd, use etcdctl member remove, and member add --learner",
                    _ => "If that lasts, start the voters that are down",
                };
                self.wait(&format!("the cluster has yet to {what}: {error}. {remedy}")).await;
            }
        }
    }

    /// The report stays as it is until the server runs, because the other founders need to see the plan.
    fn found(&self, plan: &FoundingPlan) -> MemberIdentity {
        self.status.end_wait();
        self.identity(plan.cluster(), &plan.founders)
    }

    /// Returns `false` if the backup could not be restored this time.
    async fn restore(&mut self, plan: &FoundingPlan) -> Result<bool, Error> {
        let point = plan.point.clone().unwrap_or_default();
        tracing::warn!(point, "all founders are empty; restoring the newest point of the backup");
        self.status.wait_because(&format!("this member is restoring the point {point} of the backup"));
        match self.backup.restore(self.config, self.identity(plan.cluster(), &plan.founders), point).await {
            Ok(()) => {
                tracing::info!("restored the backup");
                self.status.end_wait();
                Ok(true)
            }
            Err(error) => {
                VacantDirectory::discard_restore(self.config)?;
                self.wait(&format!("the restore has failed, and will be repeated: {error}")).await;
                tokio::time::sleep(MAX_PAUSE).await;
                Ok(false)
            }
        }
    }

    fn enter(&self, view: &ClusterView) -> Result<MemberIdentity, Error> {
        self.status.publish(unopened(self.config, self.auto));
        self.status.end_wait();
        if let Some(removed) = self.removed {
            let kept = self.directory.set_aside(removed)?;
            tracing::warn!(kept = %kept.display(), "set the data of the removed member aside");
        }
        let identity = MemberIdentity { joins: true, ..self.identity(view.cluster, &view.members) };
        tracing::info!(member = %format!("{:x}", identity.member.0), "joining the cluster");
        Ok(identity)
    }

    fn identity(&self, cluster: u64, members: &[ListedMember]) -> MemberIdentity {
        let initial = |member: &ListedMember| InitialMember {
            id: MemberId(member.id),
            name: member.name.clone(),
            peer_urls: member.urls.clone(),
        };
        MemberIdentity {
            member: MemberId(self.applicant.notes().id),
            cluster: ClusterId(cluster),
            members: members.iter().map(initial).collect(),
            joins: false,
            has_log: false,
            incarnation: new_incarnation(),
        }
    }
}

fn settings(config: &Config, auto: &AutoConfig) -> ApplicantSettings {
    let founders = config.member.initial.iter().map(|member| (member.name.clone(), member.peer_urls.clone()));
    ApplicantSettings {
        name: config.name.clone(),
        urls: auto.urls.clone(),
        founders: founders.collect(),
        token: auto.token.clone(),
        service: auto.service.as_ref().map(ToString::to_string),
        patience: config.raft.election_timeout * PATIENCE_ELECTIONS,
    }
}

fn unopened(config: &Config, auto: &AutoConfig) -> MemberReport {
    let service = auto.service.as_ref().map(ToString::to_string);
    MemberReport { name: config.name.clone(), urls: auto.urls.clone(), service, holds: Holding::Unopened }
}

fn new_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}

/// Damaged notes count as lost ones, which the rules allow for.
fn read_notes(config: &Config) -> Result<Option<AutoNotes>, Error> {
    let Some(text) = datadir::read_notes(&config.data_dir)? else { return Ok(None) };
    let notes = serde_json::from_slice(&text);
    Ok(notes.inspect_err(|error| tracing::warn!(%error, "ignoring the damaged file member/auto.json")).ok())
}

fn write_notes(config: &Config, notes: &AutoNotes) -> Result<(), Error> {
    let text = serde_json::to_string(notes).expect("the notes have only texts and numbers");
    Ok(datadir::write_notes(&config.data_dir, &text)?)
}
