//! A base: the leases, users and existing keys at the end of one segment. It is written in small parts while writes
//! continue. Its manifest comes last, so a base without one does not count.
//!
//! The content of the parts is a series of effects: the rows by table and key, then the put of each key by revision. The
//! content of the manifest is JSON: `parts` lists the digests of the parts, and `state` is the SHA-256 of their whole
//! content.
//!
//! In the manifest's `about`, `parts` and `bytes` are the number of parts and the size of their content. `segment` is the
//! digest of the segment at whose end the base was taken. `run`, `end`, `log_bytes`, `is_end_unsure` and `running_time`
//! are those of that segment. Objects of 0.2.0 lack the last two.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::object::{self, StoredObject};
use super::records::{self, Effect, RestorePoint};
use super::{Archive, Error, ObjectDefect, Segment, names};
use crate::base::hex::hex;
use crate::base::ids::FullRevision;
use crate::base::yielding::yield_cpu;
use crate::state::mvcc::etcd_pair;
use crate::state::snapshot::{self, SnapshotSource};
use crate::storage::TableWrite;

/// The content of a part. Writing it takes three times this memory: plain, sealed, and read back.
const PART_BYTES: usize = 2 << 20;
/// Compactions wait for a base, so a slow target must not prolong it for ever. A part gets this time.
const PART_TIMEOUT: Duration = Duration::from_secs(60);
/// The whole base gets this time, and one second for each `MIN_BYTES_PER_SECOND` that are done.
const FULL_BACKUP_TIMEOUT: Duration = Duration::from_secs(600);
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;
/// The pauses before one object is tried again, in seconds. Together they stay well below `PART_LIMIT`.
const RETRY_SECONDS: [u64; 4] = [1, 2, 4, 8];

/// The readable head of a manifest.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(expecting = "struct BaseHeader")]
pub(crate) struct FullBackupHeader {
    /// The digest of its segment. The next three fields are those of that segment, too.
    pub segment: String,
    pub run: u64,
    pub end: RestorePoint,
    pub log_bytes: u64,
    /// The size of the content of all parts.
    pub bytes: u64,
    pub parts: u64,
    /// These two are those of its segment, too.
    #[serde(default)]
    #[serde(rename = "is_end_unsure")]
    pub is_end_unreliable: bool,
    running_time: Option<i64>,
}

/// The content of a manifest.
#[derive(Serialize, Deserialize)]
struct Manifest {
    /// The digest of each part.
    parts: Vec<String>,
    /// The `state_hash` that the server computed.
    state: String,
}

/// A complete base.
#[derive(Clone, Debug)]
pub(crate) struct FullBackup {
    pub timeline: u64,
    /// The number of its segment.
    pub number: u64,
    /// The id of its key.
    pub key: Option<String>,
    pub header: FullBackupHeader,
}

impl FullBackup {
    pub fn name(&self) -> String {
        names::full_backup_dir(self.timeline, self.number)
    }

    /// See `Segment::running_time`.
    pub fn running_time(&self) -> i64 {
        self.header.running_time.unwrap_or(self.header.end.time)
    }
}

/// Computes the `state_hash` from the effects of a base.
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
        hex(self.context.finish().as_ref())
    }
}

/// The SHA-256 of the content of a base with this state. It depends neither on compactions nor on the members.
///
/// # Errors
/// `State`.
pub(crate) fn state_hash(state: SnapshotSource) -> Result<String, Error> {
    encode(state, &mut |_| Ok(()))
}

/// Passes the content of each part to `take`. The rows come first, then the pairs in the order of their revisions.
fn encode(
    mut state: SnapshotSource,
    on_part: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
) -> Result<String, Error> {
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
        // The mark of a raised revision is no key.
        let keys = slice.changes.iter().filter(|change| !etcd_pair(change).is_empty());
        keys.for_each(|change| records::put_change(&mut part, change));
        // The pin holds up compactions. It is renewed one part at a time, so that it ends if the target hangs.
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
    Ok(hex(hash.finish().as_ref()))
}

/// Whether another attempt may succeed. A full folder stays full until it is pruned, and that follows the failed base.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Io { source, .. } => {
            !matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        }
        error => matches!(error, Error::S3(_)) || error.is_unreadable(),
    }
}

impl Archive {
    /// Saves the state at the end of a segment. Only the writer of that segment may call this, and only once.
    pub fn write_full_backup(&self, segment: &Segment, state: SnapshotSource) -> Result<FullBackup, Error> {
        let (timeline, number) = (segment.timeline, segment.number);
        self.write_parts_and_manifest(segment, state).inspect_err(|_| {
            // The manifest may have arrived although its answer has not.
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
        state: SnapshotSource,
    ) -> Result<FullBackup, Error> {
        let (timeline, number) = (segment.timeline, segment.number);
        let (mut parts, mut bytes) = (Vec::new(), 0);
        let state = encode(state, &mut |content| {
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

    /// Returns the digest of the object. A short outage must not cost the parts that are written already.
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
            // A repeated request finds the object of its first attempt.
            Ok(()) | Err(Error::Exists(_)) => {}
            Err(error) => return Err(error),
        }
        let is_same = self.target.get(name)? == *object;
        if is_same { Ok(()) } else { Err(Error::damaged(name, "it differs from what was written")) }
    }

    /// The numbers of all bases, also of incomplete ones, in ascending order.
    pub fn full_backup_numbers(&self, timeline: u64) -> Result<Vec<u64>, Error> {
        self.list_numbers(&names::full_backups_dir(timeline))
    }

    /// A base whose parts all exist. `None` if it has no manifest. Needs no key.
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

    /// The `state_hash` that the server computed for a base.
    pub fn recorded_hash(&self, full_backup: &FullBackup) -> Result<String, Error> {
        Ok(self.open_manifest(full_backup)?.state)
    }

    /// Passes each effect of a base to `take`, with the name of its part. `read` is called for each part.
    pub(super) fn read_full_backup(
        &self,
        full_backup: &FullBackup,
        on_read: &dyn Fn(),
        on_effect: &mut dyn FnMut(&str, Effect) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.read_parts(full_backup, on_read, &mut Err, on_effect)
    }

    /// The same. `pass` gets the flaw of a part, and may let the reading continue without that part.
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

    /// The manifest goes first, so that a crash leaves no base that seems complete.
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
