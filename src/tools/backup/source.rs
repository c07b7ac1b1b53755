//! Reads the selected keys of `decklog restore --into` and `--to-manifests` from a snapshot file or a restore point.

use prost::Message;

use super::deletions::Deletions;
use super::selection::{MissingKeys, ResolvedSelection, Selection};
use super::snapshot_file::SnapshotFile;
use super::{Error, OpenBackup, choice};
use crate::backup::{self, Archive, Bounds, Replay};
use crate::base::ids::Revision;
use crate::kubernetes::EncryptionKeys;
use crate::kubernetes::paths::Roots;
use crate::storage::TableWrite;
use crate::tools::terminal::{self, ByteProgress};
use crate::wire::KeyValue;

type KeyFilter<'a> = &'a dyn Fn(&[u8]) -> bool;

/// The state from which keys are restored.
pub(super) enum KeySource<'a> {
    File { file: Box<SnapshotFile>, revision: i64 },
    Backup { backup: &'a OpenBackup, replay: &'a Replay },
}

pub(super) struct SelectedKeys<'a> {
    pub selection: ResolvedSelection<'a>,
    pub pairs: Vec<KeyValue>,
    /// The prefixes that an API server provably used in the source.
    pub roots: Roots,
}

impl KeySource<'_> {
    /// Selects a revision of a snapshot file, by default its newest.
    pub fn in_file(file: SnapshotFile, revision: Option<i64>) -> Result<Self, Error> {
        let (oldest, newest) = (file.state.oldest_revision().0, file.state.revision().0);
        match revision.unwrap_or(newest) {
            revision if (oldest..=newest).contains(&revision) => {
                Ok(Self::File { file: Box::new(file), revision })
            }
            _ => Err(Error::NotInSnapshot(oldest, newest)),
        }
    }

    pub fn revision(&self) -> i64 {
        match self {
            Self::File { revision, .. } => *revision,
            Self::Backup { replay, .. } => replay.point.revision,
        }
    }

    /// Reads the selected keys. Fails if one of the selection's flags matches nothing.
    pub fn select<'s>(
        &self,
        selection: &'s Selection,
        keys: &EncryptionKeys,
    ) -> Result<SelectedKeys<'s>, Error> {
        let is_needed = |key: &[u8]| selection.may_need(key);
        let mut pairs = match self {
            Self::File { file, revision } => pairs_in_file(file, Revision(*revision), &is_needed)?,
            Self::Backup { backup, replay } => pairs_in_backup(&backup.archive, replay, &is_needed)?,
        };
        let mut roots = Roots::default();
        pairs.iter().for_each(|pair| roots.learn(&pair.key));
        let selection = selection.resolve(&roots)?;
        pairs.retain(|pair| selection.contains(&pair.key));
        let Some(flag) = selection.unmatched_flag(&pairs) else {
            return Ok(SelectedKeys { selection, pairs, roots });
        };
        let absent = MissingKeys::from(flag);
        Err(match (self.deletions(&|key| selection.requires(flag, key), keys)?.before_last(), self) {
            (Some(revision), _) => Error::DeletedEarlier { what: absent.what, revision },
            (None, Self::File { revision, .. }) => Error::NotAtRevision { absent, revision: *revision },
            (None, Self::Backup { .. }) => Error::NoKeys(absent),
        })
    }

    /// Reads keys at the end of the snapshot or timeline.
    pub fn newest_pairs(&self, is_wanted: KeyFilter<'_>) -> Result<Vec<KeyValue>, Error> {
        let (backup, number) = match self {
            Self::File { file, .. } => return pairs_in_file(file, file.state.revision(), is_wanted),
            Self::Backup { backup, replay } => (backup, replay.full_backup.timeline),
        };
        let _spinner = terminal::spinner("reading the end of the backup".to_owned());
        let timeline = backup.archive.timeline(number)?;
        let outcome = timeline.replay_within(Bounds::NONE, &|full_backup, last| {
            backup.archive.replay(full_backup, last, Bounds::NONE, &|| ())
        })?;
        let (replay, _) = outcome.found.ok_or(choice::Error::NoFullBackup(number))?;
        pairs_in_backup(&backup.archive, &replay, is_wanted)
    }

    /// Finds when the deletions of keys began. Only a continuous backup is searched.
    pub fn deletions(&self, is_wanted: KeyFilter<'_>, keys: &EncryptionKeys) -> Result<Deletions, Error> {
        Ok(match self {
            Self::File { .. } => Deletions::default(),
            Self::Backup { backup, replay } => Deletions::of(&backup.archive, replay, is_wanted, keys)?,
        })
    }

    /// Returns the rows of the leases and users. This closes a snapshot file, and deletes it if it was unpacked.
    pub fn into_rows(self) -> Vec<TableWrite> {
        match self {
            Self::File { file, .. } => file.state.rows,
            Self::Backup { replay, .. } => replay.rows().collect(),
        }
    }
}

fn pairs_in_file(
    file: &SnapshotFile,
    revision: Revision,
    is_wanted: KeyFilter<'_>,
) -> Result<Vec<KeyValue>, Error> {
    let (mut progress, total) = (ByteProgress::new("reading the keys"), file.state.pair_bytes());
    Ok(file.state.pairs_at(revision, is_wanted, &mut |done| progress.set(done, total))?)
}

fn pairs_in_backup(
    archive: &Archive,
    replay: &Replay,
    is_wanted: KeyFilter<'_>,
) -> Result<Vec<KeyValue>, Error> {
    let (_spinner, mut pairs) = (terminal::spinner("reading the keys".to_owned()), Vec::new());
    archive.read_pairs(replay, is_wanted, &mut |change| {
        // Decode from a borrowed slice, which copies the data. Sharing it would keep the whole backup object in memory.
        let pair = KeyValue::decode(&*change.pair);
        pairs.push(pair.map_err(|error| backup::Error::damaged(&replay.full_backup.name(), error))?);
        Ok(())
    })?;
    Ok(pairs)
}
