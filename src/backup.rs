//! The continuous backup in a folder or in S3. Owns its format, which docs/internals/backup-format.md describes.
//! Knows neither raft nor data directories. All calls block.
//!
//! A timeline is the history of one cluster. Its log is a chain of numbered segments with the effects of entries. A base
//! is the whole state at the end of one segment. Objects never change, and only one writer can create each.
//! `docs/internals/backup.md` defines the other words, and lists the invariants.

mod base;
mod catalog;
mod choice;
mod dates;
mod destination;
mod key;
mod log;
mod names;
mod object;
mod objects;
mod point;
mod prune;
pub(crate) mod records;
mod replay;
mod survey;
mod times;

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::config::{AwsVariables, BackupLocation};
pub use crate::renamed::backup::run;
use crate::state::snapshot;
pub(crate) use base::{Base, state_hash};
pub(crate) use catalog::{Span, Timeline};
pub(crate) use choice::{
    BackupSummary, RestoreCandidate, RestoreChoice, TimelineEnd, TimelineOrigin, TimelineSummary,
};
pub(crate) use dates::{described, distance, shown_time};
use destination::ArchiveTarget;
pub(crate) use destination::block_on;
use key::BackupKeys;
pub(crate) use log::{FetchedSegment, Segment, SegmentAuthor, SegmentHeader};
pub(crate) use object::MAX_OBJECT_BYTES;
#[cfg(test)]
pub(crate) use objects::EachObject;
pub(crate) use objects::ObjectTarget;
pub(crate) use point::{MAX_BUMP, MAX_FILE_BUMP, MAX_KNOWN_REVISION, REVISION_STEP, RestorePoint};
pub(crate) use records::Moment;
pub(crate) use replay::{Bounds, Replay};
pub(crate) use times::{CLOCK_TOLERANCE, SegmentTimes, Setback};

/// The object that shows whether the target lets only one writer create an object.
pub(crate) const PROBE: &str = "decklog-backup";

/// Objects are named by their path within the backup.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot use the key file {path}: {what}")]
    KeyFile { path: String, what: String },
    #[error("cannot use S3: {0}")]
    Settings(String),
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
    #[error("{0}")]
    S3(String),
    #[error(
        "the server ignores If-None-Match, so members could overwrite each other's objects; use a server that \
         supports it"
    )]
    NotExclusive,
    /// Another writer was first.
    #[error("{0} already exists")]
    Exists(String),
    #[error("{name} {flaw}")]
    Unusable { name: String, flaw: ObjectFlaw },
    #[error("the backup does not contain the restore point {0}")]
    NoPoint(RestorePoint),
    #[error(transparent)]
    State(#[from] snapshot::Error),
}

/// Why an object cannot be used. Another attempt would have the same result, unless it is `Unreadable`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ObjectFlaw {
    #[error("is missing")]
    Missing,
    /// The target answers, but not for this object: it is archived, forbidden, or on a bad sector.
    #[error("cannot be read: {0}")]
    Unreadable(String),
    #[error("is damaged: {0}")]
    Damaged(String),
    #[error("is swapped: it was written as {0}")]
    Swapped(String),
    #[error("is swapped: it belongs to a different history than the objects before it")]
    OutOfChain,
    #[error("has format {0}, which needs a newer version of Decklog")]
    Newer(u32),
    #[error("is encrypted with the key {0}: provide that key with --backup-key-file")]
    NoKey(String),
    #[error("is encrypted with the key {0}, which is not in the key file")]
    WrongKey(String),
    /// Otherwise a writer without the key could plant any data.
    #[error("is not encrypted, but a key was provided: omit --backup-key-file to accept unencrypted data")]
    NotEncrypted,
}

impl ObjectFlaw {
    fn at(self, name: &str) -> Error {
        Error::Unusable { name: name.to_owned(), flaw: self }
    }
}

impl Error {
    pub fn damaged(name: &str, what: impl ToString) -> Self {
        ObjectFlaw::Damaged(what.to_string()).at(name)
    }

    /// Whether an object is at fault, and not the way to it.
    pub fn is_flaw(&self) -> bool {
        matches!(self, Self::Unusable { .. })
    }

    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Unusable { flaw: ObjectFlaw::Unreadable(_), .. })
    }

    /// Whether the object is intact, but does not fit the key file.
    pub fn is_about_keys(&self) -> bool {
        use ObjectFlaw::{NoKey, NotEncrypted, WrongKey};
        matches!(self, Self::Unusable { flaw: NoKey(_) | WrongKey(_) | NotEncrypted, .. })
    }

    /// Returns a flaw for the caller to handle, and passes any other error on.
    pub fn into_flaw(self) -> Result<Self, Self> {
        if self.is_flaw() { Ok(self) } else { Err(self) }
    }
}

/// A target with its keys, through which all objects are read and written. Clones are cheap.
#[derive(Clone)]
pub(crate) struct Archive {
    target: Arc<dyn ObjectTarget>,
    keys: Arc<BackupKeys>,
}

impl Archive {
    /// Checks the settings and reads the keys. Does not touch the target.
    ///
    /// # Errors
    /// `KeyFile`, `Settings`.
    pub fn open(
        location: &BackupLocation,
        key_file: Option<&Path>,
        variables: &AwsVariables,
    ) -> Result<Self, Error> {
        Self::on(Arc::new(ArchiveTarget::open(location, variables)?), key_file)
    }

    /// The same for a command. See `ArchiveTarget::wait_out_outages`.
    pub fn open_patiently(
        location: &BackupLocation,
        key_file: Option<&Path>,
        variables: &AwsVariables,
        warn: fn(&str),
    ) -> Result<Self, Error> {
        let mut target = ArchiveTarget::open(location, variables)?;
        target.wait_out_outages(warn);
        Self::on(Arc::new(target), key_file)
    }

    /// # Errors
    /// `KeyFile`.
    pub fn on(target: Arc<dyn ObjectTarget>, key_file: Option<&Path>) -> Result<Self, Error> {
        Ok(Self { target, keys: Arc::new(key_file.map(BackupKeys::read).transpose()?.unwrap_or_default()) })
    }

    /// The same backup, for reading its objects from before it got a key.
    pub fn without_keys(&self) -> Self {
        Self { target: self.target.clone(), keys: Arc::default() }
    }

    pub fn has_key(&self, id: &str) -> bool {
        self.keys.find(id).is_some()
    }

    /// Checks that the target refuses to create an object twice.
    ///
    /// # Errors
    /// `NotExclusive`; errors of the target.
    pub fn check_exclusive(&self) -> Result<(), Error> {
        let text = Bytes::from_static(
            b"A continuous backup of Decklog. To see its content, run: decklog backup list\n",
        );
        for _ in 0..2 {
            match self.target.create(PROBE, text.clone()) {
                Err(Error::Exists(_)) => return Ok(()),
                created => created?,
            }
        }
        Err(Error::NotExclusive)
    }

    /// Whether a folder has no trace of a backup that had this timeline, as when it is not mounted.
    pub fn has_vanished(&self, timeline: u64) -> Result<bool, Error> {
        Ok(self.target.is_folder() && !self.target.exists(PROBE)? && self.last_segment(timeline)?.is_none())
    }

    /// The numbers of all timelines, from the oldest.
    pub fn timelines(&self) -> Result<Vec<u64>, Error> {
        Ok(names::timelines(&self.target.children("")?))
    }

    /// The id of the key that encrypts new objects.
    pub fn key_id(&self) -> Option<&str> {
        self.keys.newest().map(key::BackupKey::id)
    }

    /// The numbers in a folder of the layout, in ascending order.
    fn numbers(&self, folder: &str) -> Result<Vec<u64>, Error> {
        Ok(names::numbers(&self.target.children(folder)?))
    }
}

#[cfg(test)]
mod golden_tests;
