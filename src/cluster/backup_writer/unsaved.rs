//! Keeps the entries that the target has not taken from a clean stop to the next start. So a restart during an outage,
//! as for new credentials, leaves no gap. A file that does not fit the store is ignored.
//!
//! ```text
//! head as JSON | LF | entries, as in a segment | CRC-32C of all before it, little endian
//! ```

use std::fs;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::buffer::EntryBuffer;
use crate::backup::Moment;
use crate::storage::disk::{private_file, sync_name};

const FILE: &str = "backup.unsaved";

pub(crate) struct UnsavedFile {
    path: PathBuf,
    /// That of the data directory. Another cluster may reach the same position with other entries.
    incarnation: u64,
}

#[derive(Serialize, Deserialize)]
struct Head {
    incarnation: u64,
    start: Moment,
    unsure: Vec<(u64, u64)>,
}

impl UnsavedFile {
    pub fn new(folder: &Path, incarnation: u64) -> Self {
        Self { path: folder.join(FILE), incarnation }
    }

    /// Returns whether there were entries to keep.
    pub(super) fn keep(&self, buffer: &EntryBuffer) -> io::Result<bool> {
        let held = buffer.held();
        let (start, entries) = (held.start, held.first(usize::MAX, buffer.end()));
        if entries.pieces.is_empty() {
            return Ok(false);
        }
        let head =
            serde_json::to_string(&Head { incarnation: self.incarnation, start, unsure: entries.unsure })?;
        let written = self.write(std::iter::once(Bytes::from(head + "\n")).chain(entries.pieces));
        // The store may need the room.
        written.map(|()| true).inspect_err(|_| self.remove())
    }

    /// Moves the entries into a new buffer.
    pub(super) fn take(&self, buffer: &EntryBuffer) {
        match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) => tracing::warn!(%error, "cannot read the pending backup entries"),
            Ok(content) => {
                let own = decode(content.into()).filter(|(head, _)| head.incarnation == self.incarnation);
                if !own.is_some_and(|(head, entries)| buffer.resume(head.start, entries, &head.unsure)) {
                    tracing::warn!(
                        "ignoring pending backup entries that are corrupt or do not match the data"
                    );
                }
            }
        }
        self.remove();
    }

    /// Also for a member that no longer has a backup.
    pub fn remove(&self) {
        if let Some(error) = fs::remove_file(&self.path).err().filter(|it| it.kind() != ErrorKind::NotFound) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove the pending backup entries");
        }
    }

    fn write(&self, pieces: impl Iterator<Item = Bytes>) -> io::Result<()> {
        let mut file = BufWriter::new(private_file().truncate(true).open(&self.path)?);
        let mut checksum = 0;
        for piece in pieces {
            checksum = crc32c::crc32c_append(checksum, &piece);
            file.write_all(&piece)?;
        }
        file.write_all(&checksum.to_le_bytes())?;
        file.into_inner()?.sync_all()?;
        sync_name(&self.path)
    }
}

fn decode(mut content: Bytes) -> Option<(Head, Bytes)> {
    let checksum = content.split_off(content.len().checked_sub(4)?);
    if *checksum != crc32c::crc32c(&content).to_le_bytes() {
        return None;
    }
    let head = content.split_to(content.iter().position(|byte| *byte == b'\n')? + 1);
    Some((serde_json::from_slice(&head).ok()?, content))
}

#[cfg(test)]
mod golden_tests;
