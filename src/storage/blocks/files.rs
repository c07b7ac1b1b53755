//! The files that hold closed blocks and their *summaries* (blocks without values). Data is only appended, and is
//! addressed by its extent alone. Summaries have separate files, so that startup reads little else. This module owns
//! the files and counts the bytes in use in each. Database rows record which extents are in use.
//!
//! Only `truncate` frees space. A truncated file is never written again, and its number is never reused. If the
//! database falls back to older rows, the data that they reference is therefore either intact or detectably missing.
//!
//! A closed block never changes, so it only needs a location, not a tree. As a database row, it would share a page with
//! up to 16 others, and each access would read or write the whole page.

mod damage;

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use super::super::device::count_failed_read;
use super::super::disk::{fsync_dir, io_error, make_directory, private_file};
use super::super::{Error, btrfs};
use crate::base::descriptors;
use crate::base::ids::FullRevision;
use crate::base::system;

/// Bounds for the size at which a block file is full, which is 1/16 of the store's size. With that many files, space
/// reclamation can choose among files of different ages. Summary files are 16 times smaller than block files.
const MIN_FILE_BYTES: u64 = 16 << 20;
const FILE_BYTES: u64 = 256 << 20;
const FILE_SIZE_DIVISOR: u64 = 16;
/// Reads of nearby block summaries are merged across gaps of up to this size, into reads of about 256 KiB.
const MAX_GAP_BYTES: u64 = 4 << 10;
const MAX_JOINED_BYTES: u32 = 256 << 10;
/// Maximum bytes per read call, so that a corrupt length cannot cause a huge allocation.
const READ_BYTES: usize = 4 << 20;
/// Writeback of summaries starts whenever this many bytes have accumulated. Left alone, the OS would collect tens of
/// MiB and write them at once, stalling every WAL fsync.
const SUMMARY_WRITEBACK_BYTES: u64 = 256 << 10;

/// The range of file numbers for one kind of file: block files or summary files.
type FileNumbers = Range<u32>;

const BLOCKS: FileNumbers = 1..1 << 31;
const SUMMARIES: FileNumbers = BLOCKS.end..u32::MAX;
/// Name prefix of summary files, which is part of the on-disk format.
const SUMMARY_FILE_PREFIX: &str = "outlines-";

/// Returns the range, `BLOCKS` or `SUMMARIES`, that contains a file number.
fn range_containing(number: u32) -> FileNumbers {
    if BLOCKS.contains(&number) { BLOCKS } else { SUMMARIES }
}

/// The location of a block, summary or large key-value pair: file number, offset and length in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extent {
    pub file: u32,
    pub start: u32,
    pub length: u32,
}

impl Extent {
    pub(super) fn end(self) -> u64 {
        u64::from(self.start) + u64::from(self.length)
    }

    /// Returns one extent covering `self` and `next`, if `next` starts exactly where `self` ends.
    pub fn followed_by(self, next: Self) -> Option<Self> {
        let is_next = next.file == self.file && u64::from(next.start) == self.end();
        let length = self.length.checked_add(next.length).filter(|_| is_next)?;
        Some(Self { length, ..self })
    }
}

/// The block and summary files of a store. One thread writes, and any thread may read.
pub(super) struct BlockFiles {
    directory: PathBuf,
    /// Upper limit for the size at which a file is full: `FILE_BYTES`, or less in tests.
    pub(super) file_bytes: u64,
    /// This many of the newest block files stay open. All other files are opened for each use.
    max_open: usize,
    /// Whether an earlier process found corruption. If so, startup verifies all values instead of reading only the
    /// block summaries, which have no values.
    pub(super) has_corruption_marker: bool,
    open: RwLock<BTreeMap<u32, Arc<File>>>,
    ledger: Mutex<Ledger>,
}

/// Space accounting for all files. New data goes to the last file of each kind.
#[derive(Default)]
struct Ledger {
    files: BTreeMap<u32, FileUsage>,
    /// Block files that were written since the last fsync.
    unsynced: Vec<u32>,
    /// The extents of the large key-value pairs in use, with their revisions. Their blocks may be in any file or row.
    pairs: BTreeMap<Extent, FullRevision>,
}

/// The space usage of one block or summary file.
#[derive(Clone, Copy, Default)]
pub struct FileUsage {
    /// Length of the written data.
    pub end: u64,
    /// Total size of the extents in use. `extents` is their number.
    pub used_bytes: u64,
    pub extents: u64,
    /// Allocated disk space. It can be less than `end`, because earlier releases punched holes into their files.
    pub on_disk: u64,
    /// Offset up to which writeback to the device has been requested.
    writeback_end: u64,
}

impl FileUsage {
    pub fn dead_bytes(&self) -> u64 {
        self.end - self.used_bytes
    }

    /// Returns the dead (unreferenced) bytes that occupy disk space, which excludes holes left by earlier releases.
    pub fn freeable_bytes(&self) -> u64 {
        self.end.min(self.on_disk).saturating_sub(self.used_bytes)
    }

    fn add(&mut self, extent: Extent) {
        self.used_bytes += u64::from(extent.length);
        self.extents += 1;
    }

    /// Starts writeback of newly written data to the device, without waiting for it.
    fn start_writeback(&mut self, file: &File) {
        // A length of 0 would mean the rest of the file.
        let Some(bytes) = NonZeroU64::new(self.end - self.writeback_end) else { return };
        if let Err(error) = system::drop_cached(file, self.writeback_end, Some(bytes)) {
            tracing::debug!(%error, "cannot start to write a block file to the device");
        }
        self.writeback_end = self.end;
    }

    fn update_on_disk(&mut self, file: &File) {
        self.on_disk = file.metadata().map_or(self.end, |metadata| metadata.blocks() * 512);
    }
}

impl BlockFiles {
    /// Opens the block and summary files in `directory`. A missing directory counts as empty.
    ///
    /// # Errors
    /// I/O errors.
    pub fn open(directory: PathBuf) -> Result<Self, Error> {
        let found = files_in(&directory).map_err(|source| io_error(&directory, source))?;
        let has_corruption_marker = directory.join(damage::CORRUPTION_MARKER).exists();
        let (open, ledger) = Default::default();
        let limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
        let max_open = descriptors::for_store(limit.unwrap_or(usize::MAX));
        let files = Self { directory, file_bytes: FILE_BYTES, max_open, has_corruption_marker, open, ledger };
        for (number, path) in found {
            let file = files.file(number)?;
            let end = file.metadata().map_err(|source| io_error(&path, source))?.len();
            let mut usage = FileUsage { end, writeback_end: end, ..FileUsage::default() };
            usage.update_on_disk(&file);
            files.ledger.lock().files.insert(number, usage);
            files.keep_open(number, file);
        }
        Ok(files)
    }

    /// Records at startup which extents are in use. All other bytes count as dead.
    ///
    /// # Errors
    /// `Damaged` if an extent is missing or overlaps another.
    pub fn mark_in_use(&self, mut blocks: Vec<Extent>) -> Result<(), Error> {
        blocks.sort_unstable();
        let mut ledger = self.ledger.lock();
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
                usage.add(*block);
                next = block.end();
            }
        }
        Ok(())
    }

    /// Appends blocks and returns their extents. They are durable after `sync`.
    ///
    /// # Errors
    /// `Full`, in which case none of the blocks is kept; I/O errors.
    pub fn write(&self, blocks: &[&[u8]]) -> Result<Vec<Extent>, Error> {
        self.append(BLOCKS, blocks)
    }

    /// Appends block summaries and returns their extents. Summaries are not fsynced, so until the OS has written them,
    /// a power failure may leave arbitrary bytes in these extents.
    ///
    /// # Errors
    /// See `write`.
    pub fn write_summaries(&self, summaries: &[&[u8]]) -> Result<Vec<Extent>, Error> {
        self.append(SUMMARIES, summaries)
    }

    fn append(&self, numbers: FileNumbers, blocks: &[&[u8]]) -> Result<Vec<Extent>, Error> {
        let mut ledger = self.ledger.lock();
        let used: u64 = ledger.files.values().map(|usage| usage.used_bytes).sum();
        let file_bytes = (used / FILE_SIZE_DIVISOR).max(MIN_FILE_BYTES).min(self.file_bytes);
        let file_bytes = if numbers == SUMMARIES { file_bytes / FILE_SIZE_DIVISOR } else { file_bytes };
        let last =
            ledger.files.range(numbers.clone()).next_back().map(|(number, usage)| (*number, usage.end));
        let number = match last {
            Some((number, end)) if end < file_bytes => number,
            last => self.add_file(&mut ledger, last.map_or(numbers.start, |(number, _)| number + 1))?,
        };
        let (file, path) = (self.file(number)?, self.path(number));
        let usage = ledger.files.get_mut(&number).expect("the ledger has every file");
        let bytes = blocks.iter().map(|block| block.len() as u64).sum();
        let written = btrfs::allocate_in_chunks(&file, usage.end, bytes)
            .and_then(|()| write_all(&file, usage.end, blocks));
        if written.is_err()
            && let Err(error) = file.set_len(usage.end)
        {
            tracing::debug!(%error, "a failed write to a block file keeps its space");
        }
        written.map_err(|source| io_error(&path, source))?;
        let extents = blocks.iter().map(|block| {
            let start = u32::try_from(usage.end).expect("a file ends one write after FILE_BYTES");
            let length = u32::try_from(block.len()).expect("a block is below 4 GiB");
            usage.end += block.len() as u64;
            Extent { file: number, start, length }
        });
        let extents: Vec<_> = extents.collect();
        extents.iter().for_each(|extent| usage.add(*extent));
        usage.update_on_disk(&file);
        if numbers == SUMMARIES {
            if usage.end - usage.writeback_end >= SUMMARY_WRITEBACK_BYTES {
                usage.start_writeback(&file);
            }
        } else if !ledger.unsynced.contains(&number) {
            ledger.unsynced.push(number);
        }
        Ok(extents)
    }

    /// Starts writeback of new blocks to the device without waiting, so that a later `sync` has less to do.
    pub fn start_block_writeback(&self) {
        let mut ledger = self.ledger.lock();
        if let Some((number, usage)) = ledger.files.range_mut(BLOCKS).next_back()
            && let Ok(file) = self.file(*number)
        {
            usage.start_writeback(&file);
        }
    }

    /// Fsyncs the block files that have been written to.
    ///
    /// # Errors
    /// I/O errors.
    pub fn sync(&self) -> Result<(), Error> {
        let mut ledger = self.ledger.lock();
        while let Some(number) = ledger.unsynced.last().copied() {
            self.file(number)?.sync_data().map_err(|source| io_error(&self.path(number), source))?;
            ledger.unsynced.pop();
        }
        Ok(())
    }

    /// Reads the bytes of a block, summary or large key-value pair, without verifying them.
    ///
    /// # Errors
    /// `Damaged` if the file is missing, too short or unreadable. Other I/O errors.
    pub fn read(&self, block: Extent) -> Result<Vec<u8>, Error> {
        let file = self.file(block.file)?;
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
        // The vector's capacity may exceed the request, so the read may have gone past the extent.
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Reads block summaries, merging nearby extents to save system calls. Unreadable ones are omitted.
    pub fn read_many(&self, mut extents: Vec<Extent>) -> BTreeMap<Extent, Vec<u8>> {
        let ledger = self.ledger.lock();
        extents
            .retain(|extent| ledger.files.get(&extent.file).is_some_and(|usage| extent.end() <= usage.end));
        drop(ledger);
        extents.sort_unstable();
        let window = |extent: &Extent| (extent.file, extent.start / MAX_JOINED_BYTES);
        let is_near = |left: &Extent, right: &Extent| {
            window(left) == window(right) && u64::from(right.start) <= left.end() + MAX_GAP_BYTES
        };
        let mut found = Vec::with_capacity(extents.len());
        for group in extents.chunk_by(is_near) {
            let offset = |extent: &Extent| extent.start - group[0].start;
            let length = group
                .iter()
                .fold(0, |max_end, wanted| offset(wanted).saturating_add(wanted.length).max(max_end));
            match self.read(Extent { length, ..group[0] }) {
                Ok(bytes) => found.extend(group.iter().filter_map(|wanted| {
                    Some((*wanted, bytes[offset(wanted) as usize..].get(..wanted.length as usize)?.to_vec()))
                })),
                Err(error) => tracing::debug!(%error, "cannot read the outlines of blocks"),
            }
        }
        found.into_iter().collect()
    }

    /// Marks extents as dead, so that their space may be reclaimed. Nothing on disk may still reference them.
    pub fn free(&self, extents: &[Extent]) {
        let mut ledger = self.ledger.lock();
        for extent in extents {
            ledger.pairs.remove(extent);
            let usage = ledger.files.get_mut(&extent.file).expect("a file in use is not removed");
            usage.used_bytes -= u64::from(extent.length);
            usage.extents -= 1;
        }
    }

    /// Ensures that nothing more is appended to a file, by starting a new file if it is the last of its kind.
    pub fn seal(&self, number: u32) -> Result<(), Error> {
        let mut ledger = self.ledger.lock();
        if ledger.files.range(number + 1..range_containing(number).end).next().is_none() {
            self.add_file(&mut ledger, number + 1)?;
        }
        Ok(())
    }

    /// Truncates a file that no longer accepts appends to `end`, or removes it if `end` is 0. Only dead (unreferenced)
    /// bytes may follow `end`.
    pub fn truncate(&self, number: u32, end: u64) -> Result<(), Error> {
        let (mut ledger, path) = (self.ledger.lock(), self.path(number));
        let usage = ledger.files.get_mut(&number).expect("the ledger has every file");
        assert!(usage.used_bytes <= end, "only dead bytes are cut off");
        if end > 0 {
            let file = self.file(number)?;
            file.set_len(end).map_err(|source| io_error(&path, source))?;
            usage.end = end;
            usage.update_on_disk(&file);
        } else {
            self.open.write().remove(&number);
            fs::remove_file(&path).map_err(|source| io_error(&path, source))?;
            ledger.files.remove(&number);
        }
        Ok(())
    }

    /// Records that an extent holds the large key-value pair of revision `at`.
    pub fn record_pair(&self, pair: Extent, at: FullRevision) {
        self.ledger.lock().pairs.insert(pair, at);
    }

    pub fn has_pair(&self, pair: Extent) -> bool {
        self.ledger.lock().pairs.contains_key(&pair)
    }

    pub fn pairs_in(&self, file: u32) -> Vec<(Extent, FullRevision)> {
        let [start, end] = [file, file + 1].map(|file| Extent { file, ..Extent::default() });
        self.ledger.lock().pairs.range(start..end).map(|(pair, at)| (*pair, *at)).collect()
    }

    /// Returns the space usage of each file, by file number.
    pub fn usage(&self) -> BTreeMap<u32, FileUsage> {
        self.ledger.lock().files.clone()
    }

    /// Returns the disk space used by all block and summary files.
    pub fn size_on_disk(&self) -> u64 {
        self.ledger.lock().files.values().map(|usage| usage.on_disk).sum()
    }

    fn add_file(&self, ledger: &mut Ledger, number: u32) -> Result<u32, Error> {
        let path = self.path(number);
        let add = || {
            make_directory(&self.directory)?;
            let file = private_file().read(true).truncate(true).open(&path)?;
            fsync_dir(&self.directory)?;
            Ok(file)
        };
        let file = add().map_err(|source| io_error(&path, source))?;
        self.keep_open(number, Arc::new(file));
        ledger.files.insert(number, FileUsage::default());
        Ok(number)
    }

    fn keep_open(&self, number: u32, file: Arc<File>) {
        let mut open = self.open.write();
        open.extend(BLOCKS.contains(&number).then_some((number, file)));
        if open.len() > self.max_open {
            open.pop_first();
        }
    }

    pub(super) fn file(&self, number: u32) -> Result<Arc<File>, Error> {
        if let Some(file) = self.open.read().get(&number) {
            return Ok(file.clone());
        }
        let path = self.path(number);
        match OpenOptions::new().read(true).write(true).open(&path) {
            Err(source) if source.kind() == io::ErrorKind::NotFound => {
                Err(self.damaged(Extent { file: number, ..Extent::default() }, "its file is missing"))
            }
            opened => opened.map(Arc::new).map_err(|source| io_error(&path, source)),
        }
    }

    fn path(&self, number: u32) -> PathBuf {
        self.directory.join(file_name(number))
    }

    fn damaged(&self, block: Extent, detail: &str) -> Error {
        let digits = format!("{}, the block at {}", self.path(block.file).display(), block.start);
        Error::Damaged { location: digits, detail: detail.to_owned() }
    }
}

/// Writes `blocks` contiguously at `offset`, using vectored writes to save system calls.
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
    match number.checked_sub(SUMMARIES.start) {
        Some(ordinal) => format!("{SUMMARY_FILE_PREFIX}{}", ordinal + 1),
        None => number.to_string(),
    }
}

/// Parses a file name into its file number. This is the inverse of `file_name`.
fn number_of(name: &str) -> Option<u32> {
    let (numbers, digits) = match name.strip_prefix(SUMMARY_FILE_PREFIX) {
        Some(digits) => (SUMMARIES, digits),
        None => (BLOCKS, name),
    };
    let number = numbers.start.checked_add(digits.parse::<u32>().ok()?.checked_sub(1)?)?;
    numbers.contains(&number).then_some(number)
}

/// Lists the block and summary files in `directory`, with their file numbers.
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
