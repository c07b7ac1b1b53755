//! Writes and reads full backups. A full backup holds the leases, users and live keys at the end of one change log
//! segment. It is written in small parts while client writes continue. Its manifest is written last, so a full backup
//! without a manifest is incomplete and is ignored.
//!
//! The content of the parts is a series of effects (see `records`): first the rows, ordered by table and key, then a
//! put for each key, ordered by revision. The content of the manifest is JSON: "parts" lists the digests of the parts,
//! and "state" is the SHA-256 of their concatenated content.
//!
//! In the "about" field of the manifest's header, "parts" is the number of parts and "bytes" is the total size of their
//! content. "segment" is the digest of the segment at whose end the full backup was taken. "run", "end", "log_bytes",
//! "is_end_unsure" and "running_time" are copied from that segment. Objects written by 0.2.0 lack the last two.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::object::{self, StoredObject};
use super::records::{self, Effect, RestorePoint};
use super::{Archive, Error, ObjectDefect, Segment, names};
use crate::base::ids::FullRevision;
use crate::base::yielding::yield_cpu;
use crate::state::mvcc::etcd_pair;
use crate::state::snapshot::{self, SnapshotSource};
use crate::storage::TableWrite;

/// Approximate content size of one part (one of the objects that make up a full backup). Writing a part needs three
/// times this much memory: for the content, the encoded object, and the copy that is read back to verify it.
pub(super) const PART_BYTES: usize = 2 << 20;
/// Time allowed for writing one part. A full backup blocks compaction, so a slow target must not prolong it
/// indefinitely.
const PART_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a whole full backup, extended by one second for every `MIN_BYTES_PER_SECOND` bytes written.
const FULL_BACKUP_TIMEOUT: Duration = Duration::from_secs(600);
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;
/// Delays between attempts to write one object of a full backup, in seconds. Their total stays well below the time
/// allowed for writing one part.
const RETRY_SECONDS: [u64; 4] = [1, 2, 4, 8];

/// Receives the content of each part of a full backup.
pub(super) type PartSink<'a> = dyn FnMut(&[u8]) -> Result<(), Error> + 'a;

/// The metadata of a full backup, stored unencrypted in the header of its manifest.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FullBackupHeader {
    /// Digest of the change log segment at whose end the full backup was taken. The next three fields are copied from
    /// that segment's header.
    pub segment: String,
    pub run: u64,
    pub end: RestorePoint,
    pub log_bytes: u64,
    /// Total uncompressed size of the full backup's content, summed over all its parts.
    pub bytes: u64,
    pub parts: u64,
    /// Whether the timestamp of the full backup's restore point may be wrong. This field and `running_time` are copied
    /// from the segment at whose end the full backup was taken.
    #[serde(default)]
    #[serde(rename = "is_end_unsure")]
    pub is_end_unreliable: bool,
    running_time: Option<i64>,
}

/// The content of the manifest object that completes a full backup.
#[derive(Serialize, Deserialize)]
struct Manifest {
    /// The digest of each part (data object) of the full backup, in order.
    parts: Vec<String>,
    /// SHA-256 of the concatenated content of all parts, as computed by the member that wrote the full backup.
    state: String,
}

/// Describes a full backup that has a manifest. Does not hold the backed-up data.
#[derive(Clone, Debug)]
pub(crate) struct FullBackup {
    pub timeline: u64,
    /// Number of the segment at whose end the full backup was taken.
    pub number: u64,
    /// ID of the encryption key, or `None` if the full backup is not encrypted.
    pub key: Option<String>,
    pub header: FullBackupHeader,
}

impl FullBackup {
    pub fn name(&self) -> String {
        names::full_backup_dir(self.timeline, self.number)
    }

    /// Returns when this full backup was taken, on a clock that advances only while a member that writes the backup is
    /// running. The retention period is measured on that clock.
    pub fn running_time(&self) -> i64 {
        self.header.running_time.unwrap_or(self.header.end.time)
    }
}

/// Computes the SHA-256 of a full backup's content, as recorded in its manifest, from the keys, leases, users and
/// roles. They must be added in the order in which a full backup stores them.
pub(super) struct EffectHash {
    context: Context,
    encoded: Vec<u8>,
}

impl Default for EffectHash {
    fn default() -> Self {
        Self { context: Context::new(&SHA256), encoded: Vec::new() }
    }
}

impl EffectHash {
    pub fn add(&mut self, effect: &Effect) {
        self.encoded.clear();
        match effect {
            Effect::Change(change) => records::put_change(&mut self.encoded, change),
            Effect::Row(row) => records::put_row(&mut self.encoded, row),
        }
        self.context.update(&self.encoded);
    }

    pub fn finish(self) -> String {
        HEXLOWER.encode(self.context.finish().as_ref())
    }
}

/// Returns the SHA-256 of the content that a full backup of `state` would have. The hash does not depend on compactions
/// or on the cluster's membership.
///
/// # Errors
/// `State`.
pub(crate) fn state_hash(state: SnapshotSource) -> Result<String, Error> {
    encode(state, &mut |_| Ok(()))
}

/// Encodes `state` as a full backup, passes the content of each part to `on_part`, and returns the hash of all content.
/// The rows of the lease and auth tables come first, then key-value pairs in revision order.
fn encode(mut state: SnapshotSource, on_part: &mut PartSink<'_>) -> Result<String, Error> {
    let (started, mut hash, mut done) = (Instant::now(), Context::new(&SHA256), 0);
    let mut part = Vec::with_capacity(PART_BYTES + PART_BYTES / 4);
    let mut emit_part = |part: &mut Vec<u8>, min_bytes: usize| {
        if part.len() >= min_bytes {
            hash.update(part);
            on_part(part)?;
            done += part.len() as u64;
            part.clear();
        }
        Ok::<_, Error>(started + FULL_BACKUP_TIMEOUT + Duration::from_secs(done / MIN_BYTES_PER_SECOND))
    };
    for table in records::TABLES {
        for (key, value) in state.table(table) {
            records::put_row(&mut part, &TableWrite { table, key: key.clone(), value: Some(value.clone()) });
            emit_part(&mut part, PART_BYTES)?;
        }
    }
    let (mut from, mut found) = (Some(FullRevision::default()), 0);
    while let Some(at) = from {
        let slice = state.live_changes(at)?;
        found += slice.changes.len() as u64;
        // A revision bump is stored as a placeholder change without a key, which does not belong in the backup.
        let keys = slice.changes.iter().filter(|change| !etcd_pair(change).is_empty());
        keys.for_each(|change| records::put_change(&mut part, change));
        // `state` pins its revision, which blocks compaction. Renew the pin for only one part at a time, so that it
        // expires if the target hangs.
        state.renew_pin(Instant::now() + PART_TIMEOUT);
        let deadline = emit_part(&mut part, PART_BYTES)?;
        state.renew_pin(deadline.min(Instant::now() + PART_TIMEOUT));
        from = slice.next;
        yield_cpu();
    }
    if found != state.live_keys() {
        return Err(snapshot::Error::Incomplete { named: state.live_keys(), found }.into());
    }
    drop(state);
    emit_part(&mut part, 1)?;
    Ok(HEXLOWER.encode(hash.finish().as_ref()))
}

/// Checks whether retrying a failed write may succeed. A full disk is not transient: it stays full until the backup is
/// pruned, which happens only after the full backup has failed.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Io { source, .. } => {
            !matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        }
        error => matches!(error, Error::S3(_)) || error.is_unreadable(),
    }
}

impl Archive {
    /// Writes `state`, the state at the end of `segment`, as a full backup. Only the member that wrote the segment may
    /// call this, and only once, so that no two attempts write to the same object names.
    pub fn write_full_backup(&self, segment: &Segment, state: SnapshotSource) -> Result<FullBackup, Error> {
        self.write_encoded(segment, |on_part| encode(state, on_part))
    }

    /// Writes a full backup at the end of `segment`. `encode` produces its parts, and returns the hash of their content.
    pub(super) fn write_encoded(
        &self,
        segment: &Segment,
        encode: impl FnOnce(&mut PartSink<'_>) -> Result<String, Error>,
    ) -> Result<FullBackup, Error> {
        let (timeline, number) = (segment.timeline, segment.number);
        self.write_parts_and_manifest(segment, encode).inspect_err(|_| {
            // After a failure, remove the parts written so far, unless the manifest exists and thus completes the full
            // backup. The manifest may have been created even though its request failed, for example if the response
            // was lost.
            let is_complete = self.target.exists(&names::manifest(timeline, number));
            let removed = is_complete.and_then(|is_complete| {
                if is_complete { Ok(()) } else { self.remove_full_backup(timeline, number) }
            });
            if let Err(error) = removed {
                tracing::debug!(%error, "cannot remove an incomplete full backup");
            }
        })
    }

    fn write_parts_and_manifest(
        &self,
        segment: &Segment,
        encode: impl FnOnce(&mut PartSink<'_>) -> Result<String, Error>,
    ) -> Result<FullBackup, Error> {
        let (timeline, number) = (segment.timeline, segment.number);
        let (mut parts, mut bytes) = (Vec::new(), 0);
        let state = encode(&mut |content| {
            parts.push(self.write_checked(
                &names::part(timeline, number, parts.len() as u64),
                (),
                content,
            )?);
            bytes += content.len() as u64;
            Ok(())
        })?;
        let header = FullBackupHeader {
            segment: segment.digest.clone(),
            run: segment.header.run,
            end: segment.header.end,
            log_bytes: segment.header.log_bytes,
            bytes,
            parts: parts.len() as u64,
            is_end_unreliable: segment.header.times.is_end_unreliable,
            running_time: Some(segment.running_time()),
        };
        let manifest = serde_json::to_vec(&Manifest { parts, state }).expect("a manifest is valid JSON");
        self.write_checked(&names::manifest(timeline, number), &header, &manifest)?;
        Ok(FullBackup { timeline, number, key: self.key_id().map(str::to_owned), header })
    }

    /// Creates one object of a full backup, verifies it by reading it back, and returns its digest. Retries transient
    /// errors, so that a short outage does not waste the objects that are already written.
    fn write_checked(&self, name: &str, about: impl Serialize, content: &[u8]) -> Result<String, Error> {
        let (object, digest) = object::seal(name, about, &[content], &self.keys);
        let mut pauses = RETRY_SECONDS.into_iter();
        loop {
            let Err(error) = self.create_and_compare(name, &object) else { return Ok(digest) };
            let Some(seconds) = pauses.next().filter(|_| is_transient(&error)) else { return Err(error) };
            tracing::debug!(%error, "cannot write a full backup object; retrying");
            self.target.pause(Duration::from_secs(seconds));
        }
    }

    fn create_and_compare(&self, name: &str, object: &Bytes) -> Result<(), Error> {
        match self.target.create(name, object.clone()) {
            // On a retry, the object may already exist from an earlier attempt.
            Ok(()) | Err(Error::Exists(_)) => {}
            Err(error) => return Err(error),
        }
        let is_same = self.target.get(name)? == *object;
        if is_same { Ok(()) } else { Err(Error::damaged(name, "it differs from what was written")) }
    }

    /// Returns the segment numbers of a timeline's full backups, including incomplete ones, in ascending order.
    pub fn full_backup_numbers(&self, timeline: u64) -> Result<Vec<u64>, Error> {
        self.list_numbers(&names::full_backups_dir(timeline))
    }

    /// Reads the metadata of a full backup and checks that all its parts exist. Returns `None` if it has no manifest.
    /// Needs no encryption key.
    pub fn full_backup(&self, timeline: u64, number: u64) -> Result<Option<FullBackup>, Error> {
        let children = self.target.children(&names::full_backup_dir(timeline, number))?;
        if !children.iter().any(|child| child == names::MANIFEST) {
            return Ok(None);
        }
        let manifest = self.manifest(timeline, number)?;
        let (header, key) = (manifest.about().clone(), manifest.key().map(str::to_owned));
        let parts = names::numbers(&children);
        match (0..header.parts).find(|part| parts.binary_search(part).is_err()) {
            Some(part) => Err(ObjectDefect::Missing.at(&names::part(timeline, number, part))),
            None => Ok(Some(FullBackup { timeline, number, key, header })),
        }
    }

    /// Returns the state hash that the writing member recorded in the manifest of a full backup.
    pub fn recorded_hash(&self, full_backup: &FullBackup) -> Result<String, Error> {
        Ok(self.open_manifest(full_backup)?.state)
    }

    /// Reads a full backup and passes each record (a key-value pair, or a lease or auth row) to `on_effect`, along with
    /// the name of the part that holds it. Calls `on_read` once per part.
    pub fn read_full_backup(
        &self,
        full_backup: &FullBackup,
        on_read: &dyn Fn(),
        on_effect: &mut dyn FnMut(&str, Effect) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.read_parts(full_backup, on_read, &mut Err, on_effect)
    }

    /// Reads a full backup and passes each record to `on_effect`. Reports each missing or unusable part to `on_defect`.
    /// If that callback returns `Ok`, the part is skipped and reading continues.
    pub(super) fn read_parts(
        &self,
        full_backup: &FullBackup,
        on_read: &dyn Fn(),
        on_defect: &mut dyn FnMut(Error) -> Result<(), Error>,
        on_effect: &mut dyn FnMut(&str, Effect) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let digests = self.open_manifest(full_backup)?.parts;
        let names =
            (0..digests.len() as u64).map(|part| names::part(full_backup.timeline, full_backup.number, part));
        let objects = self.target.get_each(Box::new(names.clone()));
        for ((name, digest), bytes) in names.zip(digests).zip(objects) {
            let content = bytes.and_then(|bytes| match StoredObject::<()>::parse(&name, bytes)? {
                part if part.digest == digest => part.content(&self.keys),
                _ => Err(ObjectDefect::OutOfChain.at(&name)),
            });
            let mut effects =
                content.or_else(|error| on_defect(error.into_defect()?).map(|()| Bytes::new()))?;
            on_read();
            while !effects.is_empty() {
                on_effect(
                    &name,
                    records::take_effect(&mut effects).map_err(|what| Error::damaged(&name, what))?,
                )?;
            }
        }
        Ok(())
    }

    /// Returns the encoded effects in the last part of a full backup, which holds the most recently written keys.
    pub fn last_part(&self, full_backup: &FullBackup) -> Result<Bytes, Error> {
        let Some(last) = full_backup.header.parts.checked_sub(1) else { return Ok(Bytes::new()) };
        let name = names::part(full_backup.timeline, full_backup.number, last);
        StoredObject::<()>::parse(&name, self.target.get(&name)?)?.content(&self.keys)
    }

    /// Deletes a full backup. The manifest is deleted first, so that a crash cannot leave a full backup that looks
    /// complete but lacks parts.
    pub(super) fn remove_full_backup(&self, timeline: u64, number: u64) -> Result<(), Error> {
        let directory = names::full_backup_dir(timeline, number);
        let (manifest, parts): (Vec<_>, Vec<_>) =
            self.target.children(&directory)?.into_iter().partition(|child| child == names::MANIFEST);
        self.target.remove(&directory, &manifest)?;
        self.target.remove(&directory, &parts)
    }

    pub(super) fn manifest(
        &self,
        timeline: u64,
        number: u64,
    ) -> Result<StoredObject<FullBackupHeader>, Error> {
        let name = names::manifest(timeline, number);
        StoredObject::parse(&name, self.target.get(&name)?)
    }

    fn open_manifest(&self, full_backup: &FullBackup) -> Result<Manifest, Error> {
        let content = self.manifest(full_backup.timeline, full_backup.number)?.content(&self.keys)?;
        object::decode(&names::manifest(full_backup.timeline, full_backup.number), &content)
    }
}

#[cfg(test)]
mod golden_tests;
