//! Files of full blocks, and of their outlines. Data is only appended, never overwritten. It is found by its extent
//! alone. Outlines have their own files, where they are adjacent, so that a start reads little else. This module owns
//! the files and returns unused space to the file system, page by page. It does not know the contents or which extents
//! are in use. Database rows record that.
//!
//! A full block never changes, so it needs a location and no tree. As a database row, it would share a page with up to
//! 16 others. Each access would then read or write the whole page.

mod damage;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;

use super::super::Error;
use super::super::device::count_failed_read;
use super::super::disk::{allocate, io_error, make_directory, private_file, sync_names};
use crate::base::ids::FullRevision;
use usage::{FileUsage, lacks_holes};

/// When a file has reached this size, another one is created. All files stay open, so there should be few.
const FILE_BYTES: u64 = 256 << 20;
/// A file is worth emptying when less than one byte in `SPARSE` is in use.
const SPARSE: u64 = 4;
/// Without holes, only the removal of a file frees space. So files are emptied sooner, and they are smaller: they take
/// one part in `PARTS_WITHOUT_HOLES` of the store.
const SPARSE_WITHOUT_HOLES: u64 = 2;
const PARTS_WITHOUT_HOLES: u64 = 32;
const MIN_FILE_BYTES: u64 = 4 << 20;
/// File systems free space in whole pages of this size.
const PAGE_BYTES: u64 = 4 << 10;
/// The most small holes that one call makes. On a nearly full disk, a slice of a compaction has no more blocks,
/// and `punch_deferred` follows each slice.
const SMALL_HOLES_AT_ONCE: usize = 32;
/// Bytes to read at once. They limit the memory that a damaged length can allocate.
const READ_BYTES: usize = 4 << 20;
/// Outlines are passed to the device in portions of this size. Otherwise the system would collect tens of MiB and write
/// them at once. Every sync of the log would then wait.
const OUTLINE_WRITEBACK_BYTES: u64 = 256 << 10;
/// Disk space that a file may use in addition to its blocks. Above that, a start frees what a crash has
/// left in the file.
const SLACK_BYTES: u64 = 1 << 20;

/// File numbers for one kind of content.
type Numbers = Range<u32>;

const BLOCKS: Numbers = 1..1 << 31;
const OUTLINES: Numbers = BLOCKS.end..u32::MAX;
/// Prefix of the names of outline files.
const OUTLINES_NAME: &str = "outlines-";

/// The range that contains a file number.
fn numbers_with(number: u32) -> Numbers {
    if BLOCKS.contains(&number) { BLOCKS } else { OUTLINES }
}

/// Location of a block, an outline or a large pair: number of the file, offset and length in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extent {
    pub file: u32,
    pub start: u32,
    pub length: u32,
}

impl Extent {
    fn end(self) -> u64 {
        u64::from(self.start) + u64::from(self.length)
    }

    /// Joins both extents if `next` begins where this one ends.
    pub fn followed_by(self, next: Self) -> Option<Self> {
        let is_next = next.file == self.file && u64::from(next.start) == self.end();
        let length = self.length.checked_add(next.length).filter(|_| is_next)?;
        Some(Self { length, ..self })
    }
}

/// The open files. One thread writes, any thread may read.
pub(super) struct BlockFiles {
    directory: PathBuf,
    /// `FILE_BYTES`, or less in tests.
    pub(super) file_bytes: u64,
    /// An earlier process has found damage, so outlines prove nothing about their values.
    pub(super) was_suspect: bool,
    open: RwLock<BTreeMap<u32, Arc<File>>>,
    ledger: Mutex<Ledger>,
}

/// Space in all files. New data goes to the last file of each kind.
#[derive(Default)]
struct Ledger {
    files: BTreeMap<u32, FileUsage>,
    /// Block files that were written since the last sync.
    unsynced: Vec<u32>,
    /// Between `keep` and `free_leftovers`: the files that are wholly unused.
    leftovers: Option<BTreeSet<u32>>,
    /// The file system frees no space inside a file. Known from the first write on.
    lacks_holes: bool,
}

impl Ledger {
    /// The size at which another file is created.
    fn file_bytes(&self, at_most: u64) -> u64 {
        if !self.lacks_holes {
            return at_most;
        }
        let used: u64 = self.files.values().map(|usage| usage.end - usage.unused_bytes).sum();
        (used / PARTS_WITHOUT_HOLES).max(MIN_FILE_BYTES).min(at_most)
    }

    fn last(&self, numbers: Numbers) -> Option<(u32, &FileUsage)> {
        self.files.range(numbers).next_back().map(|(number, usage)| (*number, usage))
    }
}

impl BlockFiles {
    /// Opens the files in a directory, which may be missing.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(directory: PathBuf) -> Result<Self, Error> {
        let (mut open, mut ledger) = (BTreeMap::new(), Ledger::default());
        for (number, path) in files_in(&directory).map_err(|source| io_error(&directory, source))? {
            let opened = OpenOptions::new().read(true).write(true).open(&path);
            let file = opened.map_err(|source| io_error(&path, source))?;
            let end = file.metadata().map_err(|source| io_error(&path, source))?.len();
            let mut usage = FileUsage { end, writeback_end: end, ..FileUsage::default() };
            usage.update_on_disk(&file);
            ledger.files.insert(number, usage);
            open.insert(number, Arc::new(file));
        }
        let (open, ledger) = (RwLock::new(open), Mutex::new(ledger));
        let was_suspect = directory.join(damage::SUSPECT).exists();
        Ok(Self { directory, file_bytes: FILE_BYTES, was_suspect, open, ledger })
    }

    /// Notes that only these extents are in use. The files stay as they are until `free_leftovers`.
    ///
    /// # Errors
    /// `Damaged` if one of them is missing or overlaps another.
    pub fn keep(&self, mut blocks: Vec<Extent>) -> Result<(), Error> {
        blocks.sort_unstable();
        let mut ledger = self.ledger.lock();
        let mut unused: BTreeSet<_> = ledger.files.keys().copied().collect();
        for used in blocks.chunk_by(|left, right| left.file == right.file) {
            let number = used[0].file;
            let Some(usage) = ledger.files.get_mut(&number) else {
                return Err(self.damaged(used[0], "its file is missing"));
            };
            let mut next = 0;
            for block in used {
                if u64::from(block.start) < next {
                    return Err(self.damaged(*block, "it overlaps the previous one"));
                }
                if block.end() > usage.end {
                    return Err(self.damaged(*block, "its file is too short"));
                }
                usage.mark_unused(next, u64::from(block.start));
                next = block.end();
            }
            usage.mark_unused(next, usage.end);
            unused.remove(&number);
        }
        ledger.leftovers = Some(unused);
        Ok(())
    }

    /// Frees the space of all data that `keep` did not name. Must be called between `keep` and the first write.
    ///
    /// # Errors
    /// I/O errors.
    pub fn free_leftovers(&self) -> Result<(), Error> {
        let mut ledger = self.ledger.lock();
        let Some(unused) = ledger.leftovers.take() else { return Ok(()) };
        self.clear_suspicion();
        ledger.lacks_holes = self.open.read().values().next().is_some_and(|file| lacks_holes(file));
        for number in unused {
            self.remove(&mut ledger, number)?;
        }
        for (number, usage) in &mut ledger.files {
            let file = self.file(*number).expect("every file of the ledger is open");
            if usage.on_disk > usage.end - usage.unused_bytes + SLACK_BYTES {
                usage.free_all_unused(&file);
            }
        }
        Ok(())
    }

    /// Appends blocks and returns their extents. They are durable after `sync`.
    ///
    /// # Errors
    /// `Full`: nothing of the blocks is kept. I/O errors.
    pub fn write(&self, blocks: &[&[u8]]) -> Result<Vec<Extent>, Error> {
        self.append(BLOCKS, blocks)
    }

    /// Appends outlines and returns their extents. The system makes them durable at some later time. Until then, a
    /// power cut may leave anything in their place.
    ///
    /// # Errors
    /// See `write`.
    pub fn write_outlines(&self, outlines: &[&[u8]]) -> Result<Vec<Extent>, Error> {
        self.append(OUTLINES, outlines)
    }

    fn append(&self, numbers: Numbers, blocks: &[&[u8]]) -> Result<Vec<Extent>, Error> {
        let mut ledger = self.ledger.lock();
        let last = ledger.last(numbers.clone()).map(|(number, usage)| (number, usage.end));
        let number = match last {
            Some((number, end)) if end < ledger.file_bytes(self.file_bytes) => number,
            last => self.add_file(&mut ledger, last.map_or(numbers.start, |(number, _)| number + 1))?,
        };
        let (file, path) = (self.file(number).expect("every file of the ledger is open"), self.path(number));
        let usage = ledger.files.get_mut(&number).expect("the ledger has every file");
        let bytes = blocks.iter().map(|block| block.len() as u64).sum();
        let written = allocate(&file, usage.end, bytes).and_then(|()| write_all(&file, usage.end, blocks));
        written.map_err(|source| io_error(&path, source))?;
        let extents = blocks.iter().map(|block| {
            let start = u32::try_from(usage.end).expect("a file ends one write after FILE_BYTES");
            let length = u32::try_from(block.len()).expect("a block is below 4 GiB");
            usage.end += block.len() as u64;
            Extent { file: number, start, length }
        });
        let extents = extents.collect();
        usage.update_on_disk(&file);
        if numbers == OUTLINES {
            if usage.end - usage.writeback_end >= OUTLINE_WRITEBACK_BYTES {
                usage.start_writeback(&file);
            }
        } else if !ledger.unsynced.contains(&number) {
            ledger.unsynced.push(number);
        }
        Ok(extents)
    }

    /// Tells the system to write new blocks to the device, without waiting. A later `sync` then has less to do.
    pub fn start_block_writeback(&self) {
        let mut ledger = self.ledger.lock();
        if let Some((number, usage)) = ledger.files.range_mut(BLOCKS).next_back()
            && let Some(file) = self.file(*number)
        {
            usage.start_writeback(&file);
        }
    }

    /// Makes all written blocks durable.
    ///
    /// # Errors
    /// I/O errors.
    pub fn sync(&self) -> Result<(), Error> {
        let mut ledger = self.ledger.lock();
        while let Some(number) = ledger.unsynced.last().copied() {
            if let Some(file) = self.file(number) {
                file.sync_data().map_err(|source| io_error(&self.path(number), source))?;
            }
            ledger.unsynced.pop();
        }
        Ok(())
    }

    /// Reads a block, an outline or a large pair. Extents that were freed may contain anything.
    ///
    /// # Errors
    /// `Damaged` if the file is missing, too short or unreadable. Other I/O errors.
    pub fn read(&self, block: Extent) -> Result<Vec<u8>, Error> {
        let Some(file) = self.file(block.file) else {
            return Err(self.damaged(block, "its file is missing"));
        };
        let length = block.length as usize;
        let (mut bytes, mut failures) = (Vec::new(), 0);
        while bytes.len() < length {
            bytes.reserve_exact((length - bytes.len()).min(READ_BYTES));
            let offset = u64::from(block.start) + bytes.len() as u64;
            match rustix::io::pread(&file, spare_capacity(&mut bytes), offset) {
                Ok(0) => return Err(self.damaged(block, "its file is too short")),
                Ok(_) => {}
                Err(source) => count_failed_read(&self.path(block.file), source.into(), &mut failures)?,
            }
        }
        // A vector may have more capacity than requested.
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Frees the space of extents to which nothing on the disk refers. Small ranges may be left for
    /// `punch_deferred`.
    pub fn free(&self, blocks: &[Extent]) {
        let mut blocks = blocks.to_vec();
        blocks.sort_unstable();
        let mut ledger = self.ledger.lock();
        // While earlier holes wait, a few more would only slow the compaction down.
        let holes_wait = ledger.files.values().any(FileUsage::has_deferred_holes);
        let mut small_holes = if holes_wait { 0 } else { SMALL_HOLES_AT_ONCE };
        for of_file in blocks.chunk_by(|left, right| left.file == right.file) {
            let first = of_file[0];
            let (Some(usage), Some(file)) = (ledger.files.get_mut(&first.file), self.file(first.file)) else {
                continue;
            };
            for run in of_file.chunk_by(|left, right| left.end() == u64::from(right.start)) {
                usage.free(&file, u64::from(run[0].start), run[run.len() - 1].end());
            }
            small_holes -= usage.punch_deferred(&file, small_holes);
            let is_empty = usage.unused_bytes == usage.end;
            let is_last = ledger.last(numbers_with(first.file)).is_some_and(|(last, _)| last == first.file);
            if is_empty
                && !is_last
                && let Err(error) = self.remove(&mut ledger, first.file)
            {
                tracing::warn!(%error, "an empty block file remains until the next start");
            }
        }
    }

    /// Frees some of the small ranges that `free` has left. Returns `false` if there were none.
    pub fn punch_deferred(&self) -> bool {
        let mut ledger = self.ledger.lock();
        let oldest = ledger.files.iter_mut().find(|(_, usage)| usage.has_deferred_holes());
        let Some((number, usage)) = oldest else { return false };
        let file = self.file(*number).expect("every file of the ledger is open");
        usage.punch_deferred(&file, SMALL_HOLES_AT_ONCE) > 0
    }

    /// Block files that are mostly unused, except the one that is being written. A compaction should
    /// move their remaining blocks. Otherwise a single old block could keep each file forever. The
    /// outlines move with their blocks.
    pub fn sparse(&self) -> BTreeSet<u32> {
        let ledger = self.ledger.lock();
        let full = ledger.files.range(BLOCKS).rev().skip(1);
        let is_sparse = |usage: &FileUsage| {
            let used = usage.end - usage.unused_bytes;
            let holes_lag = usage.has_deferred_holes() && used * SPARSE_WITHOUT_HOLES < usage.on_disk;
            used * if ledger.lacks_holes || holes_lag { SPARSE_WITHOUT_HOLES } else { SPARSE } < usage.end
        };
        full.filter(|(_, usage)| is_sparse(usage)).map(|(number, _)| *number).collect()
    }

    /// Notes whose large pair an extent is. Its block may be in any other file.
    pub fn note_pair(&self, pair: Extent, at: FullRevision) {
        // A batch that is written again repeats its revisions.
        if let Some(usage) = self.ledger.lock().files.get_mut(&pair.file)
            && usage.pairs.last() < Some(&at)
        {
            usage.pairs.push(at);
        }
    }

    /// The first revision from `from` on that may have a large pair in one of these files.
    pub fn next_pair(&self, files: &BTreeSet<u32>, from: FullRevision) -> Option<FullRevision> {
        let ledger = self.ledger.lock();
        let pairs = files.iter().filter_map(|number| ledger.files.get(number)).map(|usage| &usage.pairs);
        pairs.filter_map(|pairs| pairs.get(pairs.partition_point(|at| *at < from))).min().copied()
    }

    pub fn lacks_holes(&self) -> bool {
        self.ledger.lock().lacks_holes
    }

    /// Bytes of the files on the disk.
    pub fn size_on_disk(&self) -> u64 {
        self.ledger.lock().files.values().map(|usage| usage.on_disk).sum()
    }

    /// Bytes of the extents in use.
    #[cfg(test)]
    pub fn used_bytes(&self) -> u64 {
        self.ledger.lock().files.values().map(|usage| usage.end - usage.unused_bytes).sum()
    }

    fn add_file(&self, ledger: &mut Ledger, number: u32) -> Result<u32, Error> {
        let path = self.path(number);
        let add = || {
            make_directory(&self.directory)?;
            let file = private_file().read(true).truncate(true).open(&path)?;
            sync_names(&self.directory)?;
            Ok(file)
        };
        let file = add().map_err(|source| io_error(&path, source))?;
        ledger.lacks_holes = lacks_holes(&file);
        self.open.write().insert(number, Arc::new(file));
        let before = ledger
            .last(numbers_with(number))
            .map(|(before, usage)| (before, usage.unused_bytes == usage.end));
        ledger.files.insert(number, FileUsage::default());
        if let Some((before, true)) = before {
            self.remove(ledger, before)?;
        }
        Ok(number)
    }

    fn remove(&self, ledger: &mut Ledger, number: u32) -> Result<(), Error> {
        let path = self.path(number);
        self.open.write().remove(&number);
        ledger.files.remove(&number);
        fs::remove_file(&path).map_err(|source| io_error(&path, source))
    }

    pub(super) fn file(&self, number: u32) -> Option<Arc<File>> {
        self.open.read().get(&number).cloned()
    }

    fn path(&self, number: u32) -> PathBuf {
        self.directory.join(file_name(number))
    }

    fn damaged(&self, block: Extent, detail: &str) -> Error {
        let place = format!("{}, the block at {}", self.path(block.file).display(), block.start);
        Error::Damaged { place, detail: detail.to_owned() }
    }
}

/// Writes adjacent blocks, many with each system call.
fn write_all(file: &File, mut offset: u64, blocks: &[&[u8]]) -> io::Result<()> {
    let mut slices: Vec<_> = blocks.iter().map(|block| IoSlice::new(block)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match rustix::io::pwritev(file, rest, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                offset += written as u64;
                IoSlice::advance_slices(&mut rest, written);
            }
            Err(Errno::INTR) => {}
            Err(fault) => return Err(fault.into()),
        }
    }
    Ok(())
}

pub(super) fn file_name(number: u32) -> String {
    match number.checked_sub(OUTLINES.start) {
        Some(outlines) => format!("{OUTLINES_NAME}{}", outlines + 1),
        None => number.to_string(),
    }
}

/// The number of a file with this name.
fn number_of(name: &str) -> Option<u32> {
    let (numbers, place) = match name.strip_prefix(OUTLINES_NAME) {
        Some(place) => (OUTLINES, place),
        None => (BLOCKS, name),
    };
    let number = numbers.start.checked_add(place.parse::<u32>().ok()?.checked_sub(1)?)?;
    numbers.contains(&number).then_some(number)
}

/// Block files and outline files with their numbers.
fn files_in(directory: &Path) -> io::Result<Vec<(u32, PathBuf)>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let number = path.file_name().and_then(|name| number_of(name.to_str()?));
        files.extend(number.map(|number| (number, path)));
    }
    Ok(files)
}

#[cfg(test)]
mod tests;
