//! Carries out the steps of `cluster/start`, until the data directory has a member that may serve. Decides nothing.
//! `watch` continues with the same decision while the member runs.

mod backup;
mod damage;
mod directory;
mod flags;
mod ignored_list;
mod membership;
mod notes_file;
mod probes;
mod standby;
mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use super::open::{self, OpenedDataDir, OpenedLog, OpenedStore, ServerTls};
use super::{Error, bootstrap, certificates, convert, new_cluster};
use crate::cluster::start::{
    self, BackupEnd, Decider, Directory, DiskRoom, Force, NextStep, OwnMember, PeerAnswer, Questions,
    StartNotes, StartRound, StartStatus, WaitLog, stored_view, unix_millis,
};
use crate::config::Config;
use crate::net::Tls;
use crate::storage::datadir::{MemberIdentity, VacantDirectory};
use crate::telemetry::metrics::Metrics;
use backup::BackupReader;
use damage::FoundDamage;
pub(super) use damage::note_damage;
pub use directory::note_removal;
pub(super) use directory::note_restore;
pub(super) use probes::EarlyAnswers;
pub(super) use standby::check_standby_flag;

/// The pause between two rounds grows while nothing changes.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// The advice after a lost majority waits this long for the backup, and reads it again after the other time.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(5);
const BACKUP_END_AGE: Duration = Duration::from_secs(10);
const SPLIT_BRAIN_LOG_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Startup {
    config: Arc<Config>,
    tls: Tls,
    decider: Decider,
    pub status: StartStatus,
    began: Instant,
    /// The notes that the directory has.
    stored: Option<StartNotes>,
    /// Keeps a second process out while this one decides.
    lock: Option<VacantDirectory>,
    /// The result of the step `Examine`. It counts while the lock does.
    examined: Option<OwnMember>,
    damage: Option<FoundDamage>,
    backup: BackupReader,
    backup_end: Option<(BackupEnd, Instant)>,
    metrics: Metrics,
    /// When the present split brain was last logged.
    split_logged: Option<Instant>,
    log: WaitLog,
}

/// The last step before a member serves.
enum Opening {
    AsItIs,
    /// With the time at which the log was last written before.
    Opened(Box<(OpenedLog, OpenedStore)>, u64),
    New(MemberIdentity),
    Forced(Force),
}

impl Startup {
    pub fn new(config: &Config, tls: &Tls, metrics: Metrics) -> Self {
        let flags = flags::of(config);
        // `decklog doctor` cannot read flags, so it learns of these from the metrics.
        metrics.internal().max_learners.set(i64::try_from(config.member.max_learners).unwrap_or(i64::MAX));
        metrics.internal().unsafe_no_fsync.set(config.member.skips_log_flushes.into());
        metrics.internal().standby.set(config.member.is_standby.into());
        Self {
            status: StartStatus::new(&flags),
            decider: Decider::new(flags, new_id()),
            backup: BackupReader::new(config),
            config: Arc::new(config.clone()),
            tls: tls.clone(),
            began: Instant::now(),
            stored: None,
            lock: None,
            examined: None,
            damage: None,
            backup_end: None,
            metrics,
            split_logged: None,
            log: WaitLog::default(),
        }
    }

    /// Returns the member that may serve. Waits as long as that takes, and reads changed certificates meanwhile.
    /// `config` may have other founders than at `new`, from discovery.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn open(
        &mut self,
        config: &Config,
        tls: &ServerTls,
        restored: Option<OpenedStore>,
    ) -> Result<OpenedDataDir, Error> {
        self.config = Arc::new(config.clone());
        let metrics = self.metrics.clone();
        let opening = tokio::select! {
            biased;
            decided = self.until_decided() => decided?,
            () = certificates::run(tls.clone(), metrics.clone()) => unreachable!("it runs until it is dropped"),
        };
        (self.lock, self.examined, self.damage) = (None, None, None);
        self.status.end_wait();
        let written_at = match opening {
            Opening::Opened(_, time) => time,
            _ => directory::log_written_at(config),
        };
        let (log, store) = match opening {
            Opening::Opened(opened, _) => *opened,
            Opening::AsItIs => match restored {
                Some(store) => (OpenedLog::open(config, None)?, store),
                None => open::open(config, None, &self.tls).await?,
            },
            Opening::Forced(force) => self.force(force).await?,
            Opening::New(first) => {
                let opened = open::open(config, Some(first.clone()), &self.tls).await?;
                if !first.joins {
                    new_cluster::announce(config, first).await;
                }
                opened
            }
        };
        self.refuse_spent_code(&log, &store).await?;
        ignored_list::warn_if_contradicted(config, &log, &store);
        self.decider.begin_to_run(stored_view(log.data_dir.identity(), log.data_dir.known()));
        self.decider.notes.own.note_last_write(directory::last_write(&log, &store, written_at));
        if self.status.is_auto() {
            self.begin_vote_file(&log.data_dir).await;
        }
        self.status.publish(self.decider.report());
        log.begin(config, store, metrics)
    }

    async fn until_decided(&mut self) -> Result<Opening, Error> {
        let mut answers = None;
        loop {
            let (directory, room) = self.read_directory()?;
            let step = self.decide(&directory, self.stored.clone(), &room, answers.take());
            if matches!(step, NextStep::Ask(_)) {
                self.locked()?;
            }
            self.store_notes_before(&step).await?;
            if !matches!(directory, Directory::Etcd { .. } | Directory::Importing | Directory::Unreadable) {
                self.status.publish(self.decider.report());
            }
            match step {
                NextStep::Serve if self.status.is_auto() && matches!(directory, Directory::Member(_)) => {
                    if let Some(opening) = self.open_if_intact().await? {
                        return Ok(opening);
                    }
                }
                NextStep::RepairStore { cause, room } => self.repair_store(&cause, room).await?,
                NextStep::Serve => return Ok(Opening::AsItIs),
                NextStep::Refuse(why) => {
                    return Err(Error::Stage { stage: "startup", reason: why.to_string() });
                }
                NextStep::Wait(reason) => self.wait(&reason.to_string()).await,
                NextStep::Repeat | NextStep::Stop => tokio::time::sleep(MIN_PAUSE).await,
                NextStep::Ask(questions) => answers = Some(self.ask(&questions).await),
                NextStep::Examine => self.examine(directory).await?,
                NextStep::ReadBackup => self.backup.read().await,
                NextStep::ReadBackupEnd(cluster) => self.read_backup_end(cluster).await,
                NextStep::TakeOver => {
                    self.lock = None;
                    convert::take_over(&self.config).map_err(|error| Error::Stage {
                        stage: "etcd data conversion",
                        reason: error.to_string(),
                    })?;
                }
                NextStep::Bootstrap(first) => {
                    return bootstrap::new_identity(&self.config, first, &self.tls).await.map(Opening::New);
                }
                NextStep::Found(plan) => match self.found(&plan).await? {
                    Some(opening) => return Ok(opening),
                    None => tokio::time::sleep(MAX_PAUSE).await,
                },
                NextStep::DiscardRestore => VacantDirectory::discard_restore(&self.config)?,
                NextStep::Request(view, request) => self.request(&view, request).await,
                NextStep::Enter(view) => return Ok(Opening::New(self.enter(&view))),
                NextStep::Force(force) => return Ok(Opening::Forced(force)),
                NextStep::SetAside { covered_by } => self.set_aside(covered_by)?,
                NextStep::Delete(member) => self.locked()?.delete_aside(member)?,
            }
        }
    }

    fn decide(
        &mut self,
        directory: &Directory,
        notes: Option<StartNotes>,
        room: &DiskRoom,
        answers: Option<Vec<PeerAnswer>>,
    ) -> NextStep {
        // A member that has called during the survey must be asked before a founding.
        self.decider.add_callers(self.status.take_callers());
        // Only a round with answers uses the backup, and a reading stays until one has.
        let backup = answers.as_ref().and_then(|_| self.backup.content());
        let backup_end = match self.config.member.features.backup {
            Some(_) => self.backup_end.map(|(end, _)| end),
            None => Some(BackupEnd::default()),
        };
        self.backup_end.take_if(|(_, read)| answers.is_some() && read.elapsed() > BACKUP_END_AGE);
        let step = self.decider.decide(&StartRound {
            directory,
            notes: notes.as_ref(),
            room,
            damage: self.damage.as_ref().map(|found| &found.damage),
            answers: answers.as_deref(),
            backup: backup.as_ref(),
            backup_end,
            uptime: self.began.elapsed(),
            clock: unix_millis(),
            random: new_id(),
        });
        for remark in self.decider.remarks.drain(..) {
            tracing::warn!("{remark}");
        }
        self.report_split_brain();
        step
    }

    fn report_split_brain(&mut self) {
        let text = self.decider.memory.split_brain.as_deref();
        let is_split = text.is_some() || self.decider.notes.own.yielded_to.is_some();
        self.metrics.internal().split_brain.set(is_split.into());
        self.split_logged.take_if(|time| text.is_none() || time.elapsed() > SPLIT_BRAIN_LOG_INTERVAL);
        if let (Some(text), None) = (text, self.split_logged) {
            tracing::error!("{text}");
            self.split_logged = Some(Instant::now());
        }
    }

    async fn ask(&self, questions: &Questions) -> Vec<PeerAnswer> {
        let service = self.config.member.auto.as_ref().and_then(|auto| auto.service.as_ref());
        start::survey(questions, service, &self.tls).await
    }

    async fn wait(&mut self, reason: &str) {
        self.status.wait_because(reason);
        let unchanged = self.log.note(reason);
        tokio::time::sleep((unchanged / 10).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        self.damage.take_if(|found| found.retry_at <= Instant::now());
    }

    /// A backup that is down must not keep a survivor from continuing.
    async fn read_backup_end(&mut self, cluster: u64) {
        let config = self.config.clone();
        let reading = spawn_blocking(move || backup::end_of(&config, cluster).map_err(|it| it.to_string()));
        let read = match tokio::time::timeout(BACKUP_TIMEOUT, reading).await {
            Ok(ended) => ended.unwrap_or_else(|error| Err(error.to_string())),
            Err(elapsed) => Err(elapsed.to_string()),
        };
        let end = read.unwrap_or_else(|error| {
            tracing::warn!(error, "cannot determine whether the backup is newer than the surviving members");
            BackupEnd { read_at: unix_millis(), ..BackupEnd::default() }
        });
        self.backup_end = Some((end, Instant::now()));
    }
}

fn new_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}
