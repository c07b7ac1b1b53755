//! The data with which founders begin when all are empty: a point of their own backup, or of `--restore-from`.
//! `backup/choice` has the rules. This file reads for them, words their doubts, and restores.

use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use crate::backup::{
    self, Archive, BackupSummary, RestoreCandidate, RestoreChoice, RestorePoint, Timeline, TimelineEnd,
    described, distance, records, shown_time,
};
use crate::base::hex::hex;
use crate::cluster::start::{BackupContent, BackupEnd, unix_millis};
use crate::config::{BackupLocation, Config, RestoreSource};
use crate::server;
use crate::state::etcd_files::{self, Restore};
use crate::storage::datadir::MemberIdentity;

/// The backup is read again after this time.
const MAX_AGE: Duration = Duration::from_secs(5);
/// An obstacle may last for days, so reading takes only one of this many parts of that time.
const READING_SHARE: u32 = 5;

#[derive(Debug, thiserror::Error)]
pub(in crate::server) enum Error {
    #[error(transparent)]
    Archive(#[from] backup::Error),
    #[error(transparent)]
    Server(#[from] server::Error),
    #[error(transparent)]
    Snapshot(#[from] etcd_files::Error),
    #[error(transparent)]
    Thread(#[from] tokio::task::JoinError),
    #[error(
        "the other initial members are restoring {0}; set the same --backup-to and --restore-from on this member"
    )]
    OtherSource(String),
    #[error("it is neither a backup nor a snapshot file")]
    EmptySource,
    #[error("--restore-point is not one of its restore points; copy one from decklog restore --dry-run")]
    WrongPoint,
    #[error("{0}")]
    Doubt(String),
}

pub(in crate::server) struct BackupReader {
    config: Config,
    /// With the time until which it counts.
    last: Option<(BackupContent, Instant)>,
    /// The point of the reading before.
    previous: Option<String>,
}

/// The data that founders agree on, by its text.
enum Beginning {
    Own(RestorePoint),
    Source(RestorePoint),
    Snapshot { digest: String, raised: i64 },
}

/// A backup after its listing.
struct Listing {
    archive: Archive,
    timelines: Vec<Timeline>,
    summary: BackupSummary,
}

impl BackupReader {
    pub fn new(config: &Config) -> Self {
        Self { config: config.clone(), last: None, previous: None }
    }

    /// `None` unless it was read lately. A content stays until a decision has used it, however slow the survey is.
    pub fn content(&mut self) -> Option<BackupContent> {
        let member = &self.config.member;
        match &self.last {
            _ if member.features.backup.is_none() && member.features.restore.source.is_none() => {
                Some(BackupContent::Nothing)
            }
            Some((_, until)) if Instant::now() > *until => self.last.take().map(|(content, _)| content),
            last => last.as_ref().map(|(content, _)| content.clone()),
        }
    }

    pub async fn read(&mut self) {
        let (config, began) = (self.config.clone(), Instant::now());
        let found = spawn_blocking(move || examine(&config)).await;
        let (content, age) = match found.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(None) => (BackupContent::Nothing, MAX_AGE),
            Ok(Some(beginning)) => {
                let text = beginning.to_string();
                if self.previous.replace(text.clone()).is_some_and(|previous| previous != text)
                    && let Beginning::Source(point) = beginning
                {
                    tracing::warn!(
                        "the backup in --restore-from is still growing; if the initial members do not agree, \
                         start them all with --restore-point={point}"
                    );
                }
                (BackupContent::Point(text), MAX_AGE)
            }
            Err(why) => (BackupContent::Obstacle(why), MAX_AGE.max(began.elapsed() * READING_SHARE)),
        };
        self.last = Some((content, Instant::now() + age));
    }

    /// Creates the data directory of a founder.
    ///
    /// # Errors
    /// See `Error`. The directory then has the mark of an unfinished restore.
    pub async fn restore(&self, config: &Config, own: MemberIdentity, point: String) -> Result<(), Error> {
        let mut config = config.clone();
        (config.member.id, config.member.cluster_id, config.member.initial) =
            (own.member, own.cluster, own.members);
        spawn_blocking(move || restore(&config, &point)).await?
    }
}

/// What `--backup-to` has of a cluster. Blocks.
///
/// # Errors
/// `Archive`.
pub(in crate::server) fn end_of(config: &Config, cluster: u64) -> Result<BackupEnd, Error> {
    let mut timelines = Listing::own(config)?.map(|own| own.summary.timelines).unwrap_or_default();
    timelines.retain(|it| it.cluster == Some(cluster));
    let revision = timelines.iter().filter_map(|it| Some(it.extent?.1.revision)).max().unwrap_or(0);
    Ok(BackupEnd {
        revision,
        segments: timelines.iter().map(|it| it.last_segment).sum(),
        read_at: unix_millis(),
    })
}

/// `None` if the founders begin empty. The error is the reason to wait, with its remedy.
fn examine(config: &Config) -> Result<Option<Beginning>, String> {
    let (flags, founders) = (&config.member.features.restore, config.member.cluster_id.0);
    let place =
        config.member.features.backup.as_ref().map(|backup| backup.location.to_string()).unwrap_or_default();
    let unusable = |error: Error| format!("the backup in {place} cannot be used: {error}. Fix this error");
    let (own, code) = (Listing::own(config).map_err(unusable)?, flags.code.as_deref());
    let summary = own.as_ref().map(|own| own.summary.clone()).unwrap_or_default();
    if let (Some(own), Some(point)) = (&own, summary.accepted(code)) {
        let failed = |error: backup::Error| unusable(error.into()) + ", or remove --accept-restore";
        return own.archive.replay_point(point).map(|_| Some(Beginning::Own(point))).map_err(failed);
    }
    if let Some(source) = &flags.source {
        let from = &source.location;
        let (beginning, what) = examine_source(source, founders, &summary).map_err(|error| match error {
            Error::Doubt(doubt) => format!("the backup in {from} is in doubt: {doubt}"),
            error => {
                format!("--restore-from={from} cannot be used: {error}. Fix this error, or remove the flag")
            }
        })?;
        let needed = format!("source:{}", summary.seal(&beginning.to_string()));
        if summary.timelines.is_empty() || code == Some(&needed) {
            return Ok(Some(beginning));
        }
        return Err(format!(
            "both {from} and the backup in {place} have data. To restore that backup, start all initial \
             members with --restore-from-backup and without --restore-from. Or start them with \
             --accept-restore={needed} for {what}, which loses {}",
            summary.losses(None)
        ));
    }
    let Some(mut own) = own else { return Ok(None) };
    match own.choose(founders, code).map_err(unusable)? {
        RestoreChoice::Nothing if flags.takes_newest => {
            tracing::warn!(backup = place, "the backup is empty, so there is nothing to restore");
            Ok(None)
        }
        RestoreChoice::Nothing => Ok(None),
        RestoreChoice::Point(point) if flags.takes_newest => Ok(Some(Beginning::Own(point))),
        RestoreChoice::Point(point) => Err(format!(
            "the backup in {place} has data. To restore {}, start all initial members with \
             --restore-from-backup --expect-data. To start empty, use a different --backup-to",
            own.describe(point).map_err(unusable)?
        )),
        RestoreChoice::Doubt { .. } if own.timelines.is_empty() => Err(format!(
            "the backup in {place} is empty, although --accept-restore specifies a restore point. Mount the \
             backup; to start empty instead, see docs/restore.md#server-restore-flags"
        )),
        RestoreChoice::Doubt { reasons, candidates } => Err(format!(
            "the backup in {place} is in doubt: {}. {}. A code is valid only until the backup changes, so \
             first stop any cluster that writes to it. For alternatives, see docs/restore.md",
            reasons.join("; "),
            own.offer(&candidates, |it| format!("--accept-restore={}", it.code))
        )),
    }
}

/// The data in `--restore-from`, and its description. Its revision is also raised above those in the `own` backup.
fn examine_source(
    source: &RestoreSource,
    founders: u64,
    own: &BackupSummary,
) -> Result<(Beginning, String), Error> {
    let raised_above = |revision| own.raised_above(revision) + own.blind_bump();
    if let Some(file) = snapshot_file(source) {
        if source.point.is_some() {
            return Err(Error::WrongPoint);
        }
        let (digest, revision) = identify(file)?;
        let beginning = Beginning::Snapshot { digest, raised: raised_above(revision) };
        return Ok((beginning, format!("revision {revision} of that snapshot")));
    }
    let mut listing = Listing::of(open_source(source)?)?;
    let point = match &source.point {
        Some(text) => text.parse().or(Err(Error::WrongPoint))?,
        None => match listing.choose(founders, None)? {
            RestoreChoice::Nothing => return Err(Error::EmptySource),
            RestoreChoice::Point(point) => point,
            RestoreChoice::Doubt { reasons, candidates } => {
                let offer = listing.offer(&candidates, |it| format!("--restore-point={}", it.point));
                return Err(Error::Doubt(format!("{}. {offer}", reasons.join("; "))));
            }
        },
    };
    let what = described(&listing.archive.replay_point(point)?.moment);
    let raised = point.raised.max(listing.summary.raised_above(0)).max(raised_above(0));
    Ok((Beginning::Source(RestorePoint { raised, ..point }), what))
}

fn restore(config: &Config, text: &str) -> Result<(), Error> {
    let (own, source) = (Listing::own(config)?, config.member.features.restore.source.as_ref());
    let replaces = own.as_ref().map(|own| own.summary.ends()).unwrap_or_default();
    let other = || Error::OtherSource(text.to_owned());
    let raised = match Beginning::parse(text).ok_or_else(other)? {
        Beginning::Own(point) => restore_point(config, own.as_ref().ok_or_else(other)?, point, &replaces)?,
        Beginning::Source(point) => {
            restore_point(config, &Listing::of(open_source(source.ok_or_else(other)?)?)?, point, &replaces)?
        }
        Beginning::Snapshot { digest, raised } => {
            let file = source.and_then(snapshot_file).ok_or_else(other)?;
            let (_, revision) =
                Some(identify(file)?).filter(|it| it.0 == digest && it.1 < raised).ok_or_else(other)?;
            tracing::warn!(file = %file.display(), digest, revision, raised, "restoring a snapshot");
            let state = Restore::open(file, Some(raised.saturating_sub(revision)))?;
            if !state.missing_leases().is_empty() {
                tracing::warn!(
                    "keys in the snapshot refer to missing leases, which are given the maximum TTL"
                );
            }
            server::restore_replacing(config, &replaces, |store, position, members| {
                state.fill(store, position, members).map_err(Error::from)
            })?;
            raised
        }
    };
    if let Some(Err(error)) = own.map(|own| own.archive.note_restore(raised)) {
        tracing::warn!(%error, "cannot record the restore in the backup; another restore could reuse its revisions");
    }
    Ok(())
}

/// Returns the raised revision.
fn restore_point(
    config: &Config,
    Listing { archive, .. }: &Listing,
    point: RestorePoint,
    replaces: &[TimelineEnd],
) -> Result<i64, Error> {
    let replay = archive.replay_point(point)?;
    let (date, age) = (shown_time(replay.moment.time), distance(replay.moment.time, records::now()));
    tracing::warn!(%point, date, age, keys = replay.keys(), "restoring from the backup");
    server::restore_replacing(config, replaces, |store, position, members| {
        let state = (archive, &replay, point.raised);
        server::fill_from_backup(state, store, position, members, &|_| {}).map_err(Error::from)
    })?;
    Ok(point.raised)
}

fn open_source(source: &RestoreSource) -> Result<Archive, backup::Error> {
    Archive::open(&source.location, source.key_file.as_deref(), &source.variables)
}

fn snapshot_file(source: &RestoreSource) -> Option<&Path> {
    match &source.location {
        BackupLocation::Folder(path) if path.is_file() => Some(path),
        _ => None,
    }
}

/// The digest and the revision of an intact snapshot.
fn identify(file: &Path) -> Result<(String, i64), Error> {
    let digest = etcd_files::checked_digest(file, &mut |_| {})?;
    Ok((hex(&digest), Restore::open(file, None)?.revision().0))
}

impl Listing {
    fn own(config: &Config) -> Result<Option<Self>, Error> {
        let Some(own) = &config.member.features.backup else { return Ok(None) };
        Self::of(Archive::open(&own.location, own.key_file.as_deref(), &own.variables)?).map(Some)
    }

    fn of(archive: Archive) -> Result<Self, Error> {
        let timelines = archive.catalog()?;
        Ok(Self { summary: archive.summary(&timelines)?, archive, timelines })
    }

    /// Reads the earlier timelines only if they become candidates.
    fn choose(&mut self, founders: u64, code: Option<&str>) -> Result<RestoreChoice, Error> {
        for (place, timeline) in self.timelines.iter().enumerate().rev() {
            self.summary.timelines[place] = self.archive.prove(timeline)?;
            if let sure @ RestoreChoice::Point(_) = self.summary.choose(founders, code) {
                return Ok(sure);
            }
        }
        Ok(self.summary.choose(founders, code))
    }

    fn describe(&self, point: RestorePoint) -> Result<String, Error> {
        let timeline = self.summary.timelines.iter().find(|it| it.number == point.timeline);
        let moment = match timeline.and_then(|it| it.restorable).filter(|moment| point.is_at(moment)) {
            Some(moment) => moment,
            None => self.archive.replay_point(point)?.moment,
        };
        Ok(format!("timeline {}, {}", point.timeline, described(&moment)))
    }

    fn offer(&self, candidates: &[RestoreCandidate], flag: fn(&RestoreCandidate) -> String) -> String {
        if candidates.is_empty() {
            return "No point can be restored. Repair the backup if possible; to salvage it with decklog restore \
                 --rescue, see docs/restore.md#a-damaged-backup"
                .to_owned();
        }
        let offers = candidates.iter().map(|it| match self.describe(it.point) {
            Ok(what) => {
                format!("{} for {what}, which loses {}", flag(it), self.summary.losses(Some(it.point)))
            }
            Err(error) => format!("restore point {} is unusable because {error}", it.point),
        });
        format!("Start all initial members with one of these: {}", offers.collect::<Vec<_>>().join("; "))
    }
}

impl Beginning {
    fn parse(text: &str) -> Option<Self> {
        Some(match text.split_once('-')? {
            ("source", point) => Self::Source(point.parse().ok()?),
            ("snapshot", rest) => {
                let (digest, raised) = rest.split_once('-')?;
                Self::Snapshot { digest: digest.to_owned(), raised: raised.parse().ok()? }
            }
            _ => Self::Own(text.parse().ok()?),
        })
    }
}

impl fmt::Display for Beginning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Own(point) => point.fmt(f),
            Self::Source(point) => write!(f, "source-{point}"),
            Self::Snapshot { digest, raised } => write!(f, "snapshot-{digest}-{raised}"),
        }
    }
}
