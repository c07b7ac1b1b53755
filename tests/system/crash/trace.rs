//! Reads the records of `trace.c`: every file change and every sync of a server, in order.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file number of `trace.c`, computed from the inode and the creation time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

/// A record, and its offset in the trace.
#[derive(Clone, Debug)]
pub struct Record {
    pub position: u64,
    pub action: Action,
}

/// A file operation. Paths are absolute.
#[derive(Clone, Debug)]
pub enum Action {
    Create { path: PathBuf, file: FileId },
    MakeDirectory { path: PathBuf, file: FileId },
    Symlink { path: PathBuf, target: PathBuf, file: FileId },
    Write { file: FileId, offset: u64, bytes: WrittenBytes },
    Truncate { file: FileId, length: u64 },
    Rename { from: PathBuf, to: PathBuf },
    Exchange { from: PathBuf, to: PathBuf },
    Remove { path: PathBuf },
    SyncBegin { file: FileId, number: u64 },
    SyncEnd { path: PathBuf, file: FileId, number: u64 },
}

/// The bytes of a write. For zeros, the trace has only their number.
#[derive(Clone, Debug)]
pub enum WrittenBytes {
    Zeros(usize),
    Bytes { trace: Arc<Vec<u8>>, from: usize, length: usize },
}

impl WrittenBytes {
    pub fn len(&self) -> usize {
        match self {
            Self::Zeros(length) | Self::Bytes { length, .. } => *length,
        }
    }

    /// Fills `out` with the bytes from `start`.
    pub fn copy(&self, start: usize, out: &mut [u8]) {
        match self {
            Self::Zeros(_) => out.copy_from_slice(&vec![0; out.len()]),
            Self::Bytes { trace, from, .. } => {
                out.copy_from_slice(&trace[from + start..from + start + out.len()]);
            }
        }
    }
}

/// The current length of a trace. The operations of all records below it have happened.
pub fn length(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |found| found.len())
}

/// Reads a trace. A killed process can leave an incomplete record at the end, which is skipped.
pub fn read(path: &Path) -> Vec<Record> {
    let trace = Arc::new(fs::read(path).expect("the trace can be read"));
    let mut records = Vec::new();
    let mut position = 0;
    while let Some(length) = number_at(&trace, position, 4)
        && position + usize::try_from(length).expect("it fits in usize") <= trace.len()
    {
        records.push(Record { position: position as u64, action: parse_action(&trace, position) });
        position += usize::try_from(length).expect("it fits in usize");
    }
    records
}

fn number_at(trace: &[u8], position: usize, bytes: usize) -> Option<u64> {
    let mut number = [0; 8];
    number[..bytes].copy_from_slice(trace.get(position..position + bytes)?);
    Some(u64::from_le_bytes(number))
}

/// Parses the trace record at `position`. `trace.c` documents the layout.
fn parse_action(trace: &Arc<Vec<u8>>, position: usize) -> Action {
    const HEADER_BYTES: usize = 36;
    let number = |offset, bytes| number_at(trace, position + offset, bytes).expect("the record is complete");
    let size = |offset, bytes| usize::try_from(number(offset, bytes)).expect("it fits in usize");
    let (length, path_length, other_length) = (size(0, 4), size(6, 2), size(8, 2));
    let text = |start: usize, length: usize| {
        let bytes = &trace[position + start..position + start + length];
        PathBuf::from(String::from_utf8(bytes.to_vec()).expect("paths in tests are UTF-8"))
    };
    let path = text(HEADER_BYTES, path_length);
    let (file, argument, zeros) = (FileId(number(12, 8)), number(20, 8), size(28, 8));
    let data = HEADER_BYTES + path_length + other_length;
    match trace[position + 4] {
        1 => Action::Create { path, file },
        2 => Action::MakeDirectory { path, file },
        3 if zeros > 0 => Action::Write { file, offset: argument, bytes: WrittenBytes::Zeros(zeros) },
        3 => {
            let bytes =
                WrittenBytes::Bytes { trace: trace.clone(), from: position + data, length: length - data };
            Action::Write { file, offset: argument, bytes }
        }
        4 => Action::Truncate { file, length: argument },
        5 => Action::Rename { from: path, to: text(HEADER_BYTES + path_length, other_length) },
        6 => Action::Remove { path },
        7 => Action::SyncBegin { file, number: argument },
        8 => Action::SyncEnd { path, file, number: argument },
        9 => Action::Exchange { from: path, to: text(HEADER_BYTES + path_length, other_length) },
        10 => Action::Symlink { path, target: text(HEADER_BYTES + path_length, other_length), file },
        unknown => panic!("the trace has a record of unknown kind {unknown} at {position}"),
    }
}
