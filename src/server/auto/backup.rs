//! The backup of founders that are all empty: whether it has data, its newest point, and the restore of that point.

use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use crate::backup::{self, Archive, Bounds, Replay, RestorePoint, Timeline};
use crate::cluster::auto::BackupContent;
use crate::config::{BackupConfig, Config};
use crate::server;
use crate::storage::datadir::MemberIdentity;

/// The backup is read again after this time.
const MAX_AGE: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Archive(#[from] backup::Error),
    #[error(transparent)]
    Server(#[from] server::Error),
    #[error(transparent)]
    Thread(#[from] tokio::task::JoinError),
    #[error("timeline {0} cannot be restored up to its end")]
    Incomplete(u64),
    #[error(
        "timeline {0} has later writes than the last timeline, so several clusters have used this backup"
    )]
    Overlap(u64),
    #[error("the backup does not have the point {0}")]
    NoPoint(String),
    #[error("the other founders restore a backup, but this member has no --backup-to")]
    NoBackup,
}

/// See the module.
pub(super) struct BackupReader {
    config: Option<BackupConfig>,
    restores: bool,
    last: Option<(BackupContent, Instant)>,
}

impl BackupReader {
    pub fn new(config: Option<BackupConfig>, restores: bool) -> Self {
        Self { config, restores, last: None }
    }

    /// `None` unless it was read lately. A content stays until a decision has used it, however slow the survey is.
    pub fn content(&mut self) -> Option<BackupContent> {
        match (&self.config, &self.last) {
            (None, _) => Some(BackupContent::Nothing),
            (_, Some((_, read))) if read.elapsed() > MAX_AGE => self.last.take().map(|(content, _)| content),
            (_, last) => last.as_ref().map(|(content, _)| content.clone()),
        }
    }

    pub async fn read(&mut self) {
        let (Some(config), restores) = (self.config.clone(), self.restores) else { return };
        let location = config.location.to_string();
        let found = spawn_blocking(move || examine(&config, restores))
            .await
            .unwrap_or_else(|error| Err(error.into()));
        let content = found.unwrap_or_else(|error| {
            BackupContent::Obstacle(format!(
                "the backup in {location} cannot be used: {error}. Correct that, or choose a moment with decklog \
                 backup list and decklog restore"
            ))
        });
        self.last = Some((content, Instant::now()));
    }

    /// Creates the data directory of a founder.
    ///
    /// # Errors
    /// See `Error`. The directory then has the mark of an unfinished restore.
    pub async fn restore(&self, config: &Config, own: MemberIdentity, point: String) -> Result<(), Error> {
        let (backup, mut config) = (self.config.clone().ok_or(Error::NoBackup)?, config.clone());
        (config.member.id, config.member.cluster_id, config.member.initial) =
            (own.member, own.cluster, own.members);
        let restored = spawn_blocking(move || {
            let (archive, missing) = (open(&backup)?, || Error::NoPoint(point.clone()));
            let wanted: RestorePoint = point.parse().map_err(|_malformed| missing())?;
            let bounds = Bounds { index: wanted.index, revision: wanted.revision, ..Bounds::NONE };
            let replay = replay(&archive, &archive.timeline(wanted.timeline)?, bounds)?;
            if (replay.moment.index, replay.moment.revision) != (wanted.index, wanted.revision) {
                return Err(missing());
            }
            server::restore(&config, |store, position, members| {
                Ok(server::fill_from_backup(
                    (&archive, &replay, wanted.raised),
                    store,
                    position,
                    members,
                    &|_| {},
                )?)
            })
        });
        restored.await?
    }
}

fn open(config: &BackupConfig) -> Result<Archive, backup::Error> {
    Archive::open(&config.location, config.key_file.as_deref(), &config.variables)
}

fn examine(config: &BackupConfig, restores: bool) -> Result<BackupContent, Error> {
    let archive = open(config)?;
    let timelines = archive.catalog()?;
    let Some((newest, earlier)) = timelines.split_last() else { return Ok(BackupContent::Nothing) };
    if !restores {
        return Ok(BackupContent::Obstacle(format!(
            "the backup in {} has data. To restore its newest point, start all founders with --restore-from-backup. \
             To begin empty, choose another --backup-to",
            config.location
        )));
    }
    let end = |timeline: &Timeline| timeline.extent().map(|(_, end)| end.time);
    if let Some(other) = earlier.iter().find(|other| end(other) > end(newest) && end(newest).is_some()) {
        return Err(Error::Overlap(other.number));
    }
    let replay = replay(&archive, newest, Bounds::NONE)?;
    // An earlier moment would silently lack writes that the backup has seen.
    let is_whole =
        newest.spans.last().is_some_and(|span| span.last == newest.last && span.broken_by.is_none());
    match replay.broken_by {
        Some(flaw) => Err(flaw.into()),
        None if is_whole => Ok(BackupContent::Point(RestorePoint::of(&replay, &timelines).to_string())),
        None => Err(Error::Incomplete(newest.number)),
    }
}

/// Begins with the newest base that can be used.
fn replay(archive: &Archive, timeline: &Timeline, bounds: Bounds) -> Result<Replay, Error> {
    let mut failed = Error::Incomplete(timeline.number);
    let Some(span) = timeline.spans.iter().rfind(|span| bounds.include(&span.start())) else {
        return Err(failed);
    };
    for base in span.bases.iter().rev().filter(|base| bounds.include(&base.header.end)) {
        match archive.replay(base, span.last, bounds, &|| {}) {
            Ok(replay) => return Ok(replay),
            Err(error) => failed = error.into_flaw()?.into(),
        }
    }
    Err(failed)
}
