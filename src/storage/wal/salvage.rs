//! Reads the intact records of a corrupt WAL for `decklog rescue`. A record's checksums cover its position, so the
//! search for the next record cannot mistake a client's value for one.

use std::collections::BTreeMap;
use std::path::Path;

use super::super::Error;
use super::super::salvage::{ReadableBytes, list_names};
use super::record::{self, DecodedRecord, HEAD_BYTES, RecordPosition};
use super::recovery::{parse_number, used_bytes, was_flushed};
use super::{HardState, Owner, WalEntry, segment_name};

#[derive(Default)]
pub(crate) struct SalvagedLog {
    /// The recovered entries by index. There may be gaps.
    pub entries: BTreeMap<u64, WalEntry>,
    /// The index of the snapshot after which the log starts, or 0.
    pub begins_after: u64,
    /// One message for each corruption found.
    pub damage: Vec<String>,
    /// Whether no entry follows the last corruption, so the newest entries may be lost.
    pub may_lack_tail: bool,
    /// Whether the last record is invalid. That can be a write torn by a crash or corruption, which look the same.
    pub has_torn_end: bool,
    /// The latest commit index read. It does not advance between a corruption and the next intact entry.
    commit: u64,
}

impl SalvagedLog {
    /// Reads all intact records of the WAL in `directory`.
    ///
    /// # Errors
    /// `ForeignLog` if `owner` is given, and a segment has a different one.
    pub fn read(directory: &Path, owner: Option<Owner>) -> Result<Self, Error> {
        let ids: Vec<_> =
            list_names(directory).iter().filter_map(|name| parse_number(name, ".wal")).collect();
        let mut log = Self::default();
        if ids.is_empty() {
            log.record_damage(directory, "it has no segment; check --wal-dir");
        }
        for (index, id) in ids.iter().enumerate() {
            let path = directory.join(segment_name(*id));
            let file = match ReadableBytes::read(&path) {
                Ok(file) => file,
                Err(error) => {
                    log.record_damage(&path, &error.to_string());
                    continue;
                }
            };
            let continues = log.read_segment((&path, &file), *id, owner)?;
            if ids.get(index + 1).copied() != id.checked_add(1).filter(|_| continues) {
                log.record_damage(&path, "its end or the next segment is missing");
            }
        }
        Ok(log)
    }

    /// Reads the intact records of one segment. Returns whether it has an end marker, meaning that another segment
    /// should follow.
    fn read_segment(
        &mut self,
        (path, file): (&Path, &ReadableBytes),
        id: u64,
        owner: Option<Owner>,
    ) -> Result<bool, Error> {
        let (bytes, mut position) = (&file.bytes, RecordPosition::head(id));
        loop {
            position.offset = match record::decode(bytes, position) {
                DecodedRecord::Head { owner: found, salt, next, .. } => {
                    if let Some(expected) = owner.filter(|expected| *expected != found) {
                        return Err(Error::ForeignLog { path: path.display().to_string(), found, expected });
                    }
                    position.salt = salt;
                    next
                }
                DecodedRecord::Batch { hard_state, entries, next } => {
                    self.add(hard_state, entries);
                    next
                }
                DecodedRecord::Closed { next } => next,
                DecodedRecord::End => return Ok(true),
                _ if position.offset == 0 => {
                    self.record_damage(path, "its first record is invalid");
                    // The other records' checksums depend on the segment's salt, which is the last field of its corrupt
                    // first record. Try that salt anyway: if it is intact, their checksums will match.
                    let salt = bytes.get(..HEAD_BYTES).and_then(|head| head.last_chunk());
                    position.salt = salt.map_or(0, |salt| u64::from_le_bytes(*salt));
                    HEAD_BYTES
                }
                invalid => {
                    let has_header = |&offset: &usize| {
                        record::flushed_offset(bytes, RecordPosition { offset, ..position }).is_some()
                    };
                    let next = (position.offset + 8..used_bytes(bytes)).step_by(8).find(has_header);
                    if (next.is_none() || !was_flushed(bytes, position))
                        && invalid != DecodedRecord::Truncated
                        && file.unreadable_until <= position.offset
                    {
                        self.has_torn_end = next.is_some() || invalid == DecodedRecord::BadPayload;
                        return Ok(false);
                    }
                    self.record_damage(path, &format!("the record at byte {} is lost", position.offset));
                    let Some(next) = next else { return Ok(false) };
                    next
                }
            };
        }
    }

    fn add(&mut self, hard_state: HardState, entries: Vec<WalEntry>) {
        if let Some(first) = entries.first() {
            self.entries.split_off(&first.index);
            // In a lost record, a new leader may have overwritten the uncommitted entries of earlier terms, so drop
            // them.
            while self.may_lack_tail
                && let Some(last) = self.entries.last_entry()
                && last.get().index > self.commit
                && last.get().term != first.term
            {
                last.remove();
            }
            if first.is_mark() {
                self.entries.clear();
                self.begins_after = first.index;
            }
            self.may_lack_tail = false;
        }
        if !self.may_lack_tail {
            self.commit = hard_state.commit;
        }
        self.entries
            .extend(entries.into_iter().filter(|entry| !entry.is_mark()).map(|entry| (entry.index, entry)));
    }

    fn record_damage(&mut self, path: &Path, detail: &str) {
        self.damage.push(format!("{}: {detail}", path.display()));
        self.may_lack_tail = true;
    }
}
