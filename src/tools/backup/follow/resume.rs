//! Decides whether a new watch continues the history in the backup. A restored etcd can keep its cluster ID and accept
//! a watch at a future revision, and then delivers consecutive revisions of another history. Saving those would mix two
//! histories in one timeline. A new watch therefore starts before the end of the backup, and its first events must
//! equal the saved ones.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;

use super::connection::{Connection, within};
use super::error::SourceError;
use super::watch::{KeyWatch, MAX_BACKLOG};
use crate::backup::records::{self, Effect};
use crate::backup::{self, Archive, Segment};
use crate::storage::StoredChange;

/// A new watch repeats up to this many saved revisions, or fewer if they exceed `COMPARED_BYTES`.
const COMPARED_REVISIONS: i64 = 100;
const COMPARED_BYTES: usize = 8 << 20;
const MAX_SEGMENT_READS: usize = 128;
/// A watch does not catch up on a backlog of more than this estimated size, because etcd loads all of it into memory.
const MAX_BACKLOG_BYTES: usize = 48 << 20;
/// The revision of a cluster in which no key was ever written.
const EMPTY_REVISION: i64 = 1;
pub(super) const NOTHING_TO_COMPARE: &str = "the cluster no longer has the last saved revisions";

pub(super) enum Verdict {
    /// The cluster has the saved history. The watch's next revision is the first one that is not saved.
    Same(Box<KeyWatch>),
    /// The cluster may have the saved history, but the backup can continue only after a gap, for this reason.
    Gap(&'static str),
    /// The cluster has another history, which needs a new timeline.
    Different,
}

/// The last revisions in the backup.
pub(super) struct SavedHistory {
    end: i64,
    revisions: BTreeMap<i64, RevisionHashes>,
    /// Whether `revisions` has every change of each revision. If they were read from a full backup, it has only the
    /// puts of keys that still existed.
    is_complete: bool,
}

/// The hashes of one revision's changes.
#[derive(Default)]
struct RevisionHashes {
    puts: BTreeSet<u64>,
    deletions: BTreeSet<u64>,
    bytes: usize,
}

impl SavedHistory {
    /// Reads the last revisions up to `head` from the change log, or from the full backup if the cluster has been idle
    /// since then. A damaged or missing object is not an error, but leaves fewer revisions to compare.
    pub fn read(archive: &Archive, head: &Segment) -> Result<Self, backup::Error> {
        let mut history =
            Self { end: head.header.end.revision, revisions: BTreeMap::new(), is_complete: true };
        history.read_change_log(archive, head).or_else(|error| error.into_defect().map(drop))?;
        if history.revisions.is_empty()
            && let Some(full_backup) = archive.full_backup_before(head)?
        {
            history.is_complete = false;
            history.add(
                archive.last_part(&full_backup).or_else(|error| error.into_defect().map(|_| Bytes::new()))?,
            );
            // A full backup holds no deletions, so it may lack the last saved revision. Compare nothing in that case:
            // the earlier puts could match although the histories diverge after them.
            if !history.revisions.contains_key(&history.end) {
                history.revisions.clear();
            }
        }
        Ok(history)
    }

    /// Keeps only the revisions after `revision`.
    pub fn after(mut self, revision: i64) -> Self {
        self.revisions.retain(|saved, _| *saved > revision);
        self
    }

    /// Compares the saved revisions with the events that a new watch delivers for them. `current` is the cluster's
    /// revision, which must not be below the last saved one.
    pub async fn compare(&self, connection: &Arc<Connection>, current: i64) -> Result<Verdict, SourceError> {
        let backlog = current.saturating_sub(self.end);
        if backlog > MAX_BACKLOG || self.median_bytes().saturating_mul(backlog as usize) > MAX_BACKLOG_BYTES {
            return Ok(Verdict::Gap("catching up on so many writes would slow down the cluster"));
        }
        if self.end == EMPTY_REVISION {
            return Ok(Verdict::Same(Box::new(KeyWatch::open(connection, EMPTY_REVISION + 1).await?)));
        }
        let mut first = self.first_compared();
        while let Some(start) = first.filter(|start| *start <= self.end) {
            let watch = KeyWatch::open(connection, start).await?;
            match within(KeyWatch::max_silence(connection), self.compare_from(start, watch)).await {
                Err(SourceError::Compacted(oldest)) if oldest > start => first = Some(oldest),
                // If the only revision to compare is a compacted deletion, the watch has nothing to send, so its
                // silence is not a failure of the member.
                Err(SourceError::Stalled(_)) if start == current => break,
                verdict => return verdict,
            }
        }
        Ok(Verdict::Gap(NOTHING_TO_COMPARE))
    }

    async fn compare_from(&self, start: i64, mut watch: KeyWatch) -> Result<Verdict, SourceError> {
        let mut has_evidence = false;
        let mut last = start;
        loop {
            let watched = watch.next().await?;
            // The watch may start at the compaction revision, whose deletions older etcd versions omit (etcd issue
            // 19179). That revision may thus be missing or lack its deletions, but no later one.
            if watched.revision > self.end.min(last + 1) {
                return Ok(Verdict::Gap(NOTHING_TO_COMPARE));
            }
            last = watched.revision;
            if let Some(saved) = self.revisions.get(&last) {
                let mut found = RevisionHashes::default();
                watched.changes.iter().for_each(|change| found.add(&change.stored));
                let has_same_deletions = found.deletions == saved.deletions
                    || (last == start && found.deletions.is_subset(&saved.deletions));
                let is_same = match self.is_complete {
                    true => found.puts == saved.puts && has_same_deletions,
                    false => found.puts.is_superset(&saved.puts),
                };
                if !is_same {
                    return Ok(Verdict::Different);
                }
                has_evidence = true;
            }
            if last == self.end {
                return Ok(if has_evidence {
                    Verdict::Same(Box::new(watch))
                } else {
                    Verdict::Gap(NOTHING_TO_COMPARE)
                });
            }
        }
    }

    fn read_change_log(&mut self, archive: &Archive, head: &Segment) -> Result<(), backup::Error> {
        let mut number = head.header.entries_in.unwrap_or(head.number);
        for _ in 0..MAX_SEGMENT_READS {
            // Segments before the last gap may belong to another history.
            if number < head.header.run || self.revisions.len() as i64 >= COMPARED_REVISIONS {
                break;
            }
            let (segment, entries) = archive.unpack(archive.fetch_segment(head.timeline, number)?)?;
            entries.into_iter().for_each(|(_, effects)| self.add(effects));
            number = segment.header.entries_in.unwrap_or(number.saturating_sub(1));
        }
        Ok(())
    }

    fn add(&mut self, mut effects: Bytes) {
        while let Ok(effect) = records::take_effect(&mut effects) {
            if let Effect::Change(change) = effect
                && self.end.saturating_sub(change.at.main.0) < COMPARED_REVISIONS
            {
                self.revisions.entry(change.at.main.0).or_default().add(&change);
            }
        }
    }

    /// Returns the revision at which the new watch starts, or `None` if there is nothing to compare.
    fn first_compared(&self) -> Option<i64> {
        let mut later_bytes = 0;
        let compared = self.revisions.iter().rev().take_while(|(_, hashes)| {
            let fits = later_bytes < COMPARED_BYTES;
            later_bytes += hashes.bytes;
            fits
        });
        compared.map(|(revision, _)| *revision).min()
    }

    /// Returns the typical size of a revision. The mean would be distorted by a single mass deletion.
    fn median_bytes(&self) -> usize {
        let mut sizes: Vec<usize> = self.revisions.values().map(|hashes| hashes.bytes).collect();
        sizes.sort_unstable();
        sizes.get(sizes.len() / 2).copied().unwrap_or(0)
    }
}

impl RevisionHashes {
    fn add(&mut self, change: &StoredChange) {
        let mut hasher = DefaultHasher::new();
        change.pair.hash(&mut hasher);
        let hashes = if change.tombstone { &mut self.deletions } else { &mut self.puts };
        hashes.insert(hasher.finish());
        self.bytes += change.pair.len();
    }
}
