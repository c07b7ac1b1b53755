//! Reads the data directory for the decision, in every round, and stores its notes.

use std::time::UNIX_EPOCH;

use tokio::task::spawn_blocking;

use super::notes_file::{read_notes, read_notes_of, write_notes};
use super::{Startup, new_id};
use crate::cluster::start::{
    AsideFolder, ClusterView, DataState, Directory, DiskRoom, LastWrite, NextStep, OwnMember, stored_view,
    unix_millis,
};
use crate::config::Config;
use crate::pipeline::consensus;
use crate::server::open::{OpenedLog, OpenedStore};
use crate::server::{Error, convert};
use crate::state::members::Membership;
use crate::storage::datadir::{self, Exchange, KnownMembers, Places, Program, RestoreMark, VacantDirectory};

impl Startup {
    pub(super) fn read_directory(&mut self) -> Result<(Directory, DiskRoom), Error> {
        if self.lock.take_if(|lock| !lock.is_in_place()).is_some() {
            (self.examined, self.damage) = (None, None);
        }
        let mut directory = content(&self.config);
        match &mut directory {
            // The damage includes a missing log.
            Directory::Member(own) if self.damage.is_some() => own.state = DataState::Closed,
            _ => self.damage = None,
        }
        if let (Directory::Member(own), Some(examined)) = (&mut directory, &self.examined)
            && (own.view.own, own.state) == (examined.view.own, DataState::Closed)
        {
            **own = examined.clone();
        }
        self.stored = match &directory {
            Directory::Member(own) => read_notes_of(&self.config, &own.view)?,
            Directory::Empty | Directory::Restoring if self.status.is_auto() => read_notes(&self.config)?,
            _ => None,
        };
        let room =
            if matches!(directory, Directory::Empty) { room(&self.config) } else { DiskRoom::default() };
        Ok((directory, room))
    }

    pub(super) fn locked(&mut self) -> Result<&VacantDirectory, Error> {
        let lock = self.lock.take().map_or_else(|| VacantDirectory::lock(&self.config), Ok)?;
        Ok(self.lock.insert(lock))
    }

    /// A start that is refused at once leaves nothing behind, and a full disk does not keep a member from serving.
    pub(super) async fn store_notes_before(&mut self, step: &NextStep) -> Result<(), Error> {
        if self.lock.is_none() && self.stored.is_none() {
            return Ok(());
        }
        match (self.store_notes().await, step) {
            (Err(error), NextStep::Serve | NextStep::RepairStore { .. }) => {
                tracing::warn!(%error, "cannot save the startup state");
                Ok(())
            }
            (stored, _) => stored,
        }
    }

    pub(super) async fn store_notes(&mut self) -> Result<(), Error> {
        let (config, notes) = (self.config.clone(), self.decider.notes.clone());
        if notes.differs_from(self.stored.as_ref()) {
            let written = spawn_blocking(move || write_notes(&config, &notes).map(|()| notes)).await;
            self.stored = Some(written.map_err(std::io::Error::other)??);
        }
        Ok(())
    }

    /// Data that cannot be read may have any write. A start that opens it reports the error, or repairs it.
    pub(super) async fn examine(&mut self, directory: Directory) -> Result<(), Error> {
        let Directory::Member(own) = directory else { unreachable!("only a member is examined") };
        self.lock = None;
        let time = log_written_at(&self.config);
        let read = async {
            let mut log = self.open_log()?;
            let store = log.open_store_when_unlocked().await?;
            Ok((examined_view(&log, &store)?, last_write(&log, &store, time)))
        };
        let unknown = LastWrite { entry: (u64::MAX, u64::MAX), time };
        let (view, write) = match read.await {
            Ok(read) => read,
            Err(Error::Removed(id)) => (ClusterView { removed: vec![id.0], ..own.view }, unknown),
            Err(error) => {
                tracing::warn!(%error, "cannot determine how recent this member's data is");
                (own.view, unknown)
            }
        };
        self.locked()?;
        self.examined = Some(OwnMember { view, state: DataState::Examined });
        self.decider.notes.own.note_last_write(write);
        self.store_notes().await
    }

    pub(super) fn set_aside(&mut self, covered_by: Option<u64>) -> Result<(), Error> {
        let member = self.decider.notes.own.member;
        let kept = self.locked()?.set_aside(member, covered_by)?;
        let cluster_has_all_writes = covered_by.is_some();
        tracing::warn!(kept = %kept.display(), cluster_has_all_writes, "moved the removed member's data aside");
        self.examined = None;
        Ok(())
    }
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
    let (view, mut notes) = (closed_view(config)?, read_notes(config)?.unwrap_or_default());
    // The decision has noted its own reason for a stop.
    if notes.removed != Some(view.own) && notes.own.yielded_to.is_none() {
        notes.note_removal(&view, new_id());
        write_notes(config, &notes)?;
    }
    Ok(true)
}

/// Gives a restored member a lineage.
pub(in crate::server) fn note_restore(config: &Config) -> Result<(), Error> {
    let mut notes = read_notes(config)?.unwrap_or_default();
    let founders = config.member.initial.iter().cloned().map(Into::into).collect();
    notes.note_restore(config.member.id.0, founders, unix_millis(), new_id());
    write_notes(config, &notes)
}

/// Reads only small files, and changes nothing.
fn content(config: &Config) -> Directory {
    let root = &config.data_dir;
    match Program::of(root) {
        Ok(None) if RestoreMark::is_in(root) => Directory::Restoring,
        Ok(None) => Directory::Empty,
        Ok(Some(Program::Etcd)) => {
            Directory::Etcd { is_fresh: !config.take_over && convert::is_fresh_from_restore(config) }
        }
        Ok(Some(Program::Decklog)) if Exchange::import_has_begun(root) => Directory::Importing,
        Ok(Some(Program::Decklog)) => closed_view(config).map_or(Directory::Unreadable, |view| {
            let state = if datadir::lacks_log(config) { DataState::WithoutLog } else { DataState::Closed };
            Directory::Member(Box::new(OwnMember { view, state }))
        }),
        Err(_reported_by_opening) => Directory::Unreadable,
    }
}

pub(super) fn closed_view(config: &Config) -> Result<ClusterView, Error> {
    let known = KnownMembers::of(&Places::of(&config.data_dir, None).home)?;
    Ok(stored_view(&datadir::identity(&config.data_dir)?, &known))
}

/// The view that the member would have after applying all that it knows to be committed.
pub(super) fn examined_view(log: &OpenedLog, store: &OpenedStore) -> Result<ClusterView, Error> {
    let (applied, stored) = (store.store.applied(), Membership::clone(&store.state.tables.members.now()));
    let closed = stored_view(log.data_dir.identity(), log.data_dir.known());
    let [committed, logged] =
        consensus::logged_members(&log.content, applied.index, stored).map_err(Error::of_log)?;
    if committed.list().is_empty() {
        return Ok(closed);
    }
    let last = log.content.entries.last().map_or((0, 0), |entry| (entry.term, entry.index));
    let mut view = ClusterView {
        last_entry: last.max((applied.term.0, applied.index.0)),
        is_alone: committed == logged && logged.voters() == [closed.own],
        keys: Some(store.state.keyspace.reader().client_keys()),
        revision: store.state.keyspace.revision().0,
        ..closed.clone().with_members(&committed)
    };
    // The store may not have the names yet.
    for member in view.members.iter_mut().filter(|member| member.name.is_empty()) {
        member.name = closed.member(member.id).map(|known| known.name.clone()).unwrap_or_default();
    }
    Ok(view)
}

/// `time` is from `log_written_at`, before the log was opened.
pub(super) fn last_write(log: &OpenedLog, store: &OpenedStore, time: u64) -> LastWrite {
    let position = consensus::last_client_write(&log.content, store.store.applied());
    LastWrite { entry: (position.term.0, position.index.0), time }
}

/// In milliseconds since 1970. An unknown time counts as the latest.
pub(super) fn log_written_at(config: &Config) -> u64 {
    let time = Places::of(&config.data_dir, config.wal_dir.as_deref()).log_written_at();
    time.and_then(|time| u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok())
        .unwrap_or(u64::MAX)
}

pub(super) fn room(config: &Config) -> DiskRoom {
    let aside = datadir::aside_folders(&config.data_dir).into_iter();
    let aside = aside.map(|(member, covered_by)| AsideFolder { member, covered_by }).collect();
    DiskRoom { bytes: datadir::room_for_member(&config.data_dir), aside }
}
