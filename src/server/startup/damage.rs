//! With `auto`, damage does not end the process. This module tells it from other errors, and hands it to the decision:
//! directly at a start, and through the notes from a running member. A failed write is no damage, because a new copy
//! would fail, too.

use std::path::Path;
use std::time::{Duration, Instant};

use super::directory::closed_view;
use super::notes_file::{read_notes_of, write_notes};
use super::{Opening, Startup, directory};
use crate::cluster::start::{Damage, DamagedPart};
use crate::config::Config;
use crate::pipeline::consensus;
use crate::server::Error;
use crate::server::open::OpenedLog;
use crate::server::repair_store::{fetch_store, reason_to_keep_store, set_store_aside};
use crate::storage;
use crate::storage::datadir::{self, DataDir, Places};

/// A damaged member that waits opens its data again, because a disk may recover or be mounted late. The pause is this
/// many times as long as the last attempt, which spares a failing disk.
const RETRY_FACTOR: u32 = 10;
const MIN_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The damage that has kept a member from opening.
pub(super) struct FoundDamage {
    pub damage: Damage,
    pub retry_at: Instant,
    store_is_empty: bool,
}

impl Startup {
    /// `None` if the member is damaged, and the decision has yet to learn that.
    pub(super) async fn open_if_intact(&mut self) -> Result<Option<Opening>, Error> {
        (self.lock, self.examined) = (None, None);
        self.status.end_wait();
        let (began, written_at) = (Instant::now(), directory::log_written_at(&self.config));
        let mut needed_entry = 0;
        let opening = async {
            let mut log = self.open_log()?;
            let needed = consensus::needed_snapshot(&log.content);
            needed_entry = needed.map_or(0, |it| if it.confirmed { u64::MAX } else { it.at_least.0 });
            let opened = log.open_replaceable_store().await?;
            consensus::check_fit(&log.content, opened.store.applied()).map_err(Error::of_log)?;
            Ok::<_, Error>((log, opened))
        };
        let opened = opening.await;
        match opened {
            Ok(opened) => Ok(Some(Opening::Opened(Box::new(opened), written_at))),
            Err(error) if self.damage.is_some() => Err(error),
            Err(error) => self.keep_damage(error, needed_entry, began.elapsed()).map(|()| None),
        }
    }

    /// See `NextStep::RepairStore`.
    pub(super) async fn repair_store(&mut self, cause: &str, room: Option<u64>) -> Result<(), Error> {
        (self.lock, self.examined) = (None, None);
        let is_empty = self.damage.as_ref().is_some_and(|found| found.store_is_empty);
        let repair = async {
            let mut log = self.open_log()?;
            if let Some(reason) = reason_to_keep_store(&mut log, is_empty, &self.tls).await? {
                // An attempt that has found no source does not count as a repair.
                self.decider.notes.repairs.pop();
                self.wait(&format!("{cause}. This member keeps its data, because {reason}")).await;
                return Ok(());
            }
            self.status.wait_because(&format!("{cause}. This member is fetching a snapshot from a peer"));
            self.damage = None;
            set_store_aside(&log, cause, is_empty)?;
            room.map_or(Ok(()), |bytes| log.data_dir.delete_lost_stores(bytes))?;
            self.decider.notes.own.damage = None;
            self.store_notes().await?;
            fetch_store(&mut log, &self.tls).await
        };
        let repaired = repair.await;
        repaired.or_else(|error| self.keep_damage(error, 0, Duration::ZERO))
    }

    /// Creates the file for votes, which also shows later starts that there were notes. A full disk may prevent both.
    pub(super) async fn begin_vote_file(&mut self, data_dir: &DataDir) {
        let file = data_dir.vote_file();
        if file.read().is_none()
            && let Err(error) = self.store_notes().await.and_then(|()| Ok(file.write(0)?))
        {
            tracing::warn!(%error, "cannot save the startup state");
        }
    }

    pub(super) fn open_log(&self) -> Result<OpenedLog, Error> {
        let log = OpenedLog::open(&self.config, None)?;
        log.check_votes(self.decider.memory.witnessed_vote)?;
        Ok(log)
    }

    /// # Errors
    /// The error itself, unless it is damage.
    fn keep_damage(&mut self, error: Error, needed_entry: u64, took: Duration) -> Result<(), Error> {
        let Some(damage) = damage_of(&self.config, &error) else { return Err(error) };
        let damage = Damage { needed_entry, ..damage };
        let retry_at = Instant::now() + MIN_RETRY_PAUSE.max(RETRY_FACTOR * took);
        self.damage = Some(FoundDamage { damage, retry_at, store_is_empty: error.store_is_empty() });
        Ok(())
    }
}

/// Records the damage that has stopped a member. Returns whether a new start can heal it.
pub(in crate::server) fn note_damage(config: &Config, error: &Error) -> bool {
    let may_heal = config.member.auto.is_some() && !config.member.force_new_cluster;
    let Some(damage) = damage_of(config, error).filter(|_| may_heal) else { return false };
    let damage = Damage { may_have_passed: !matches!(error, Error::Consensus(_)), ..damage };
    let note = || {
        let view = closed_view(config)?;
        let mut notes = read_notes_of(config, &view)?.unwrap_or_default();
        let is_known = notes.own.damage.as_ref().is_some_and(|known| known.part >= damage.part);
        if is_known || view.members.len() <= 1 {
            return Ok(false);
        }
        tracing::error!(cause = damage.cause, "this member's data is corrupt; restarting to repair it");
        (notes.own.member, notes.own.damage) = (view.own, Some(damage));
        write_notes(config, &notes).map(|()| true)
    };
    note().unwrap_or_else(|error: Error| {
        tracing::warn!(%error, "cannot save the startup state");
        false
    })
}

/// The cause leaves out the remedies of the error, which are for members without `auto`.
fn damage_of(config: &Config, error: &Error) -> Option<Damage> {
    let places = Places::of(&config.data_dir, config.wal_dir.as_deref());
    let is_in_log = |place: &Path| place.starts_with(&places.log) && !place.starts_with(places.store());
    let was_here = |id| datadir::aside_folders(&config.data_dir).iter().any(|(member, _)| *member == id);
    let cause = match error {
        Error::DamagedLog(fault) => fault.to_string(),
        Error::DataDir(datadir::Error::LogGone { path }) => format!("the raft log in {path} is gone"),
        // The disk of the log was mounted only after its member had been replaced.
        Error::Log(fault @ storage::Error::ForeignLog { found, .. }) if was_here(found.member.0) => {
            fault.to_string()
        }
        Error::Consensus(consensus::Error::LostEntries { announced, last }) => {
            format!("this member acknowledged entry {announced}, but its log ends with entry {last}")
        }
        // The store's thread also verifies the log.
        Error::Store(fault @ storage::Error::Damaged { place, .. }) if is_in_log(Path::new(place)) => {
            fault.to_string()
        }
        _ => {
            return error.is_lost_store().then(|| Damage::new(DamagedPart::Store, error.to_string()));
        }
    };
    Some(Damage::new(DamagedPart::Log, cause))
}
