//! Finds, copies and damages the files of a data directory.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::support::directories::{file_content, live_database};

const PAGE_BYTES: usize = 4096;
/// Corruption is placed within this prefix of a file. In these tests, only files that reserve space are longer.
const MAX_SEARCHED_BYTES: u64 = 24 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    FlippedBit,
    ZeroedPage,
    CutShort,
    Missing,
}

impl Damage {
    /// Corrupts the file at `path`. Returns `false` if the file has nothing to corrupt, or if the member has just
    /// removed it.
    pub fn apply(self, path: &Path, random: &mut StdRng) -> bool {
        if self == Self::Missing {
            return fs::remove_file(path).is_ok();
        }
        let Ok(file) = File::options().read(true).write(true).open(path) else { return false };
        let mut bytes = Vec::new();
        (&file).take(MAX_SEARCHED_BYTES).read_to_end(&mut bytes).expect("the file can be read");
        let damaged = match (self, used_offset(&bytes, random)) {
            (Self::Missing, _) | (_, None) => return false,
            (Self::FlippedBit, Some(at)) => {
                file.write_all_at(&[bytes[at] ^ (1_u8 << random.random_range(0..8_u8))], at as u64)
            }
            (Self::ZeroedPage, Some(at)) => {
                let start = at - at % PAGE_BYTES;
                file.write_all_at(&vec![0; PAGE_BYTES.min(bytes.len() - start)], start as u64)
            }
            (Self::CutShort, Some(at)) => file.set_len(at as u64),
        };
        damaged.expect("the file can be written");
        true
    }
}

/// Picks a random offset in `bytes`, avoiding the padding that makes up most of many files.
fn used_offset(bytes: &[u8], random: &mut StdRng) -> Option<usize> {
    const CHUNK_BYTES: usize = 512;
    let chunks = bytes.chunks(CHUNK_BYTES).enumerate();
    let used: Vec<_> = chunks.clone().filter(|(_, chunk)| chunk[1..] != chunk[..chunk.len() - 1]).collect();
    let (number, chunk) = used.choose(random).copied().or(chunks.clone().next())?;
    Some(number * CHUNK_BYTES + random.random_range(0..chunk.len()))
}

/// The sorted files that match one of the patterns. A `*` also matches slashes.
pub fn matching(root: &Path, patterns: &[&str]) -> Vec<PathBuf> {
    let (mut found, mut directories) = (Vec::new(), vec![root.to_owned()]);
    while let Some(directory) = directories.pop() {
        for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let name = path.strip_prefix(root).expect("it is below the root").display().to_string();
            if path.is_dir() {
                directories.push(path);
            } else if patterns.iter().any(|pattern| matches(&name, pattern)) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn matches(name: &str, pattern: &str) -> bool {
    let Some((start, end)) = pattern.split_once('*') else { return name == pattern };
    name.strip_prefix(start)
        .is_some_and(|rest| (0..=rest.len()).any(|skipped| matches(&rest[skipped..], end)))
}

/// Copies a file or directory. The copy is sparse, which saves most of the time.
pub fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").args(["-aT", "--sparse=always"]).args([from, to]).status();
    assert!(copied.expect("cp runs").success(), "cannot copy {}", from.display());
}

/// Replaces the matching files by those of an older directory, if it has any. Returns whether they differ.
pub fn put_back(older: &Path, root: &Path, patterns: &[&str]) -> bool {
    let (old, new) = (matching(older, patterns), matching(root, patterns));
    let read = |path: &PathBuf| file_content(path);
    if old.is_empty() || old.iter().map(read).eq(new.iter().map(read)) {
        return false;
    }
    let (old_database, database) = (live_database(older), live_database(root));
    let has_current = old.iter().any(|path| path.ends_with("store/CURRENT"));
    new.iter().for_each(|path| fs::remove_file(path).expect("the file can be removed"));
    for path in old {
        let target = match path.strip_prefix(&old_database) {
            Ok(name) if !has_current => database.join(name),
            _ => root.join(path.strip_prefix(older).expect("it is below the root")),
        };
        fs::create_dir_all(target.parent().expect("it is in a folder")).expect("the folder is created");
        copy(&path, &target);
    }
    true
}

/// Truncates the last WAL segment of a stopped member, leaving about `free_bytes` after the last record. The WAL takes
/// a segment's size from its file, so a short segment fills up after a few writes, and startup reads it quickly.
pub fn shorten_segment(root: &Path, free_bytes: u64) {
    let path = matching(root, &["member/wal/*.wal"]).pop().expect("the log has a segment");
    let bytes = fs::read(&path).expect("the segment can be read");
    let last = bytes.chunks(PAGE_BYTES).rposition(|page| page != [0; PAGE_BYTES]).expect("it has a record");
    let file = File::options().write(true).open(path).expect("the segment can be opened");
    file.set_len(((last + 1) * PAGE_BYTES) as u64 + free_bytes).expect("the segment can be shortened");
}
