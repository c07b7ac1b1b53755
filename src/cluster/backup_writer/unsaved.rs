//! Carries the entries that are not yet in the backup from a clean shutdown to the next startup, in a local file. A
//! restart during an outage of the target, for example to install new credentials, therefore leaves no gap. A file that
//! does not match the store is ignored.
//!
//! ```text
//! header as JSON | LF | entries, as in a segment | CRC-32C of all preceding bytes, little endian
//! ```

use std::fs;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::buffer::EntryBuffer;
use crate::backup::RestorePoint;
use crate::storage::disk::{fsync_parent, private_file};

const FILE: &str = "backup.unsaved";

pub(crate) struct UnsavedFile {
    path: PathBuf,
    /// The data directory's random ID. It ties the file to this member, because another cluster may reach the same raft
    /// position with different entries.
    incarnation: u64,
}

#[derive(Serialize, Deserialize)]
struct Header {
    incarnation: u64,
    start: RestorePoint,
    #[serde(rename = "unsure")]
    unreliable: Vec<(u64, u64)>,
}

impl UnsavedFile {
    pub fn new(directory: &Path, incarnation: u64) -> Self {
        Self { path: directory.join(FILE), incarnation }
    }

    /// Writes the buffered entries, which are not yet in the backup, to a local file for the next startup. Returns
    /// `false`, without writing, if there are none.
    pub(super) fn save(&self, buffer: &EntryBuffer) -> io::Result<bool> {
        let buffered = buffer.snapshot();
        let start = buffered.start;
        let entries = buffered.into_segment(usize::MAX, buffer.end());
        if entries.chunks.is_empty() {
            return Ok(false);
        }
        let header = serde_json::to_string(&Header {
            incarnation: self.incarnation,
            start,
            unreliable: entries.unreliable,
        })?;
        let written = self.write(std::iter::once(Bytes::from(header + "\n")).chain(entries.chunks));
        // Remove a partly written file, because the store may need the disk space.
        written.map(|()| true).inspect_err(|_| self.remove())
    }

    /// Loads the entries that were not yet backed up at the last shutdown into a newly created buffer, and deletes
    /// their file.
    pub(super) fn load_into(&self, buffer: &EntryBuffer) {
        match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) => tracing::warn!(%error, "cannot read the pending backup entries"),
            Ok(content) => {
                let decoded =
                    decode(content.into()).filter(|(header, _)| header.incarnation == self.incarnation);
                let is_resumed = decoded.is_some_and(|(header, entries)| {
                    buffer.resume(header.start, entries, &header.unreliable)
                });
                if !is_resumed {
                    tracing::warn!(
                        "ignoring pending backup entries that are corrupt or do not match the data"
                    );
                }
            }
        }
        self.remove();
    }

    /// Deletes the file of entries that were not yet backed up, if it exists. This is also done at startup if the
    /// member no longer has a backup configured.
    pub fn remove(&self) {
        if let Some(error) =
            fs::remove_file(&self.path).err().filter(|error| error.kind() != ErrorKind::NotFound)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the pending backup entries");
        }
    }

    fn write(&self, chunks: impl Iterator<Item = Bytes>) -> io::Result<()> {
        let mut file = BufWriter::new(private_file().truncate(true).open(&self.path)?);
        let mut checksum = 0;
        for chunk in chunks {
            checksum = crc32c::crc32c_append(checksum, &chunk);
            file.write_all(&chunk)?;
        }
        file.write_all(&checksum.to_le_bytes())?;
        file.into_inner()?.sync_all()?;
        fsync_parent(&self.path)
    }
}

fn decode(mut content: Bytes) -> Option<(Header, Bytes)> {
    let checksum = content.split_off(content.len().checked_sub(4)?);
    if *checksum != crc32c::crc32c(&content).to_le_bytes() {
        return None;
    }
    let header = content.split_to(content.iter().position(|byte| *byte == b'\n')? + 1);
    Some((serde_json::from_slice(&header).ok()?, content))
}

#[cfg(test)]
mod golden_tests;
