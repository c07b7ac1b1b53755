//! Writes an etcd WAL with a single segment, which starts at a snapshot.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use prost::Message;

use super::{CHECKSUM, ENTRY, HAS_PADDING, METADATA, Metadata, Record, SIZE_BITS, SNAPSHOT, STATE};
use super::{SnapshotRecord, segment_name};
use crate::state::etcd_files::Error;
use crate::storage::disk::{fsync_parent, private_file};
use crate::storage::wal::{HardState, Owner};
use crate::wire::etcd_raft::{self, EtcdEntry, SnapshotMetadata};

/// The size of etcd's WAL segments. The file is created at this length, because that makes appending faster.
const SEGMENT_BYTES: u64 = 64_000_000;

pub(super) struct Writer<'a> {
    pub out: BufWriter<&'a File>,
    pub checksum: u32,
}

/// Writes an etcd WAL into the existing directory `dir`. The WAL is durable when this returns.
///
/// # Errors
/// `Io`.
pub(crate) fn write_wal(
    dir: &Path,
    (owner, HardState { term, vote, commit }): (Owner, HardState),
    snapshot: &SnapshotMetadata,
    entries: &[EtcdEntry],
) -> Result<(), Error> {
    let path = dir.join(segment_name(0, 0));
    let SnapshotMetadata { conf_state, index, term: snapshot_term } = snapshot.clone();
    let write = || {
        let file = private_file().create_new(true).open(&path)?;
        file.set_len(SEGMENT_BYTES)?;
        let mut writer = Writer { out: BufWriter::new(&file), checksum: 0 };
        writer.record(CHECKSUM, &())?;
        writer.record(METADATA, &Metadata { member: owner.member.0, cluster: owner.cluster.0 })?;
        writer
            .record(SNAPSHOT, &SnapshotRecord { index, term: snapshot_term, conf_state: Some(conf_state) })?;
        entries.iter().try_for_each(|entry| writer.record(ENTRY, entry))?;
        writer.record(STATE, &etcd_raft::EtcdHardState { term, vote, commit })?;
        writer.out.flush()?;
        file.sync_all()?;
        fsync_parent(&path)
    };
    write().map_err(|source| Error::io(&path, source))
}

impl Writer<'_> {
    pub fn record(&mut self, kind: i64, content: &impl Message) -> io::Result<()> {
        let data = content.encode_to_vec();
        self.checksum = crc32c::crc32c_append(self.checksum, &data);
        let mut record = Record { kind, checksum: self.checksum, data: data.into() }.encode_to_vec();
        let size = record.len() as u64;
        record.resize(record.len().next_multiple_of(8), 0);
        let high_bits = match record.len() as u64 - size {
            0 => 0,
            padding => HAS_PADDING | padding,
        };
        self.out.write_all(&(size | high_bits << SIZE_BITS).to_le_bytes())?;
        self.out.write_all(&record)
    }
}
