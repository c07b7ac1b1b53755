//! Finds the snapshots in a gzip, zstd, zip or tar file, and unpacks one into a temporary directory. The formats may be
//! nested, as in a `.tar.gz` of k3s's zip files. Formats are detected by content alone, and file names within an
//! archive are used only in messages.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use flate2::bufread::GzDecoder;

use super::escape_bytes;
use crate::state::etcd_files::database_bytes;
use crate::storage::disk::private_file;
use crate::tools::table;
use crate::tools::temporary::{TemporaryDir, UnsuitableTempDir};
use crate::tools::terminal::{self, ByteProgress};

/// Number of leading bytes that are read to detect a file's format.
const HEADER_PROBE_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 1 << 20;
/// Unpacking leaves this much free space for other users of the disk.
const SPARE_BYTES: u64 = 100_000_000;
/// Limits the nesting of archives, because each layer has its own buffers and an archive can be crafted to contain
/// itself.
const MAX_LAYERS: usize = 8;
/// Limits the size of a tar entry's headers, because the `tar` crate keeps a long file name in memory regardless of its
/// size.
const MAX_HEADER_BYTES: u64 = 16 << 20;
/// If a file in an archive has one of these in its name but is not recognized as a snapshot, the user gets a warning,
/// because it may be the snapshot that they meant.
const SNAPSHOT_NAME_HINTS: [&str; 2] = [".db", "snap"];

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot unpack {0}: {1}; it may be corrupt or truncated, so try extracting it manually")]
    Unreadable(String, String),
    #[error("{0} contains no snapshot in a supported format (plain, gzip, zip or zstd)")]
    NoSnapshot(String),
    #[error("choose one of the snapshots in {0} with --entry NUMBER:{1}")]
    Choose(String, String),
    #[error(transparent)]
    Temporary(#[from] UnsuitableTempDir),
}

/// A snapshot that was unpacked into a temporary directory. Dropping this value deletes it.
pub(super) struct Unpacked {
    pub path: PathBuf,
    /// The snapshot's name in messages, such as `snap.db in backups.tar`.
    pub name: String,
    _directory: TemporaryDir,
}

#[derive(Clone, Copy)]
pub(super) enum FileKind {
    /// An etcd database file, with the size in bytes that its header states.
    Snapshot(u64),
    Gzip,
    Zstd,
    Zip,
    Tar,
}

/// One pass through a compressed file or archive, which lists its snapshots and unpacks one of them.
struct Search<'a> {
    directory: &'a TemporaryDir,
    /// The number of the snapshot to unpack, counting from 1.
    wanted: usize,
    /// The name and size of each snapshot found so far.
    found: Vec<(String, u64)>,
    /// The last file that is named like a snapshot but was not recognized as one.
    skipped: Option<String>,
}

/// A reader that fails once it has read the number of bytes in the cell, which its owner can change between reads.
struct Limited<'a>(&'a mut dyn Read, &'a Cell<u64>);

/// Reads all members of a gzip file. Like `gunzip`, it ignores the zeros with which some versions of tar pad the file.
struct GzipMembers<R>(Option<GzDecoder<R>>);

impl FileKind {
    /// Detects a file's format from its content. Returns `None` for an unknown format, and for anything but a readable
    /// regular file, because opening a pipe could block.
    pub fn of_file(path: &Path) -> Option<Self> {
        let mut file = path.is_file().then(|| File::open(path))?.ok()?;
        Self::of(&read_head(&mut file).ok()?)
    }

    fn of(head: &[u8]) -> Option<Self> {
        match head {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            // The second pattern is a skippable zstd frame, with which the output of `pzstd` starts.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            [b'P', b'K', 3, 4, ..] => Some(Self::Zip),
            _ if head.get(257..262) == Some(b"ustar") => Some(Self::Tar),
            _ => database_bytes(head).map(Self::Snapshot),
        }
    }
}

impl Unpacked {
    /// Unpacks snapshot number `entry` from a compressed file or archive, or returns `None` if the file is neither.
    /// Without `entry`, the file must contain exactly one snapshot.
    pub fn of(path: &Path, entry: Option<usize>) -> Result<Option<Self>, Error> {
        let kind = match FileKind::of_file(path) {
            None | Some(FileKind::Snapshot(_)) => return Ok(None),
            Some(kind) => kind,
        };
        let (directory, name) = (TemporaryDir::for_tool("unpack")?, path.display().to_string());
        let mut search =
            Search { directory: &directory, wanted: entry.unwrap_or(1), found: Vec::new(), skipped: None };
        let file = File::open(path).map_err(unreadable(&name))?;
        match kind {
            FileKind::Zip => search.search_zip(file, &name, 1)?,
            _ => search.search_file(&mut BufReader::new(file), &name, 0)?,
        }
        let (path, Search { wanted, found, skipped, .. }) = (search.snapshot_path(), search);
        if found.is_empty() {
            return Err(Error::NoSnapshot(name));
        }
        if let Some((name, _)) = found.get(wanted - 1).filter(|_| entry.is_some() || found.len() == 1) {
            if let Some(skipped) = skipped.filter(|_| entry.is_none()) {
                terminal::print_stderr(&format!(
                    "decklog: skipped {skipped}, which is corrupt, not a snapshot, or in an unsupported format"
                ));
            }
            return Ok(Some(Self { path, name: name.clone(), _directory: directory }));
        }
        let within = format!(" in {name}");
        let line = |(number, (name, bytes)): (usize, &(String, u64))| {
            let name = name.strip_suffix(&within).unwrap_or(name);
            format!("\n  {number}: {name}, {}", table::size(*bytes))
        };
        Err(Error::Choose(name.clone(), (1..).zip(&found).map(line).collect()))
    }
}

impl Search<'_> {
    fn snapshot_path(&self) -> PathBuf {
        self.directory.path().join("snapshot")
    }

    /// Searches one file for snapshots. `layers` is the number of archives and compression layers around it.
    fn search_file(&mut self, reader: &mut dyn Read, name: &str, layers: usize) -> Result<(), Error> {
        let failed = unreadable(name);
        let head = read_head(reader).map_err(&failed)?;
        let Some(kind) = FileKind::of(&head) else {
            let file_name =
                name.split(" in ").next().and_then(|path| path.rsplit('/').next()).unwrap_or(name);
            // Do not warn about short unrecognized files, because checksum files and macOS metadata files are also
            // named like snapshots.
            if head.len() as u64 == HEADER_PROBE_BYTES
                && SNAPSHOT_NAME_HINTS.iter().any(|part| file_name.contains(part))
            {
                self.skipped = Some(name.to_owned());
            }
            return Ok(());
        };
        if layers > MAX_LAYERS {
            return Err(failed(io::Error::other("it has too many nested archives")));
        }
        let (mut whole, found_before) = (head.as_slice().chain(reader), self.found.len());
        match kind {
            FileKind::Snapshot(bytes) => {
                self.found.push((name.to_owned(), bytes));
                if self.found.len() == self.wanted {
                    self.save(&mut whole, name, &self.snapshot_path(), bytes)?;
                }
            }
            FileKind::Gzip => {
                let mut content = GzipMembers(Some(GzDecoder::new(BufReader::new(&mut whole))));
                self.search_file(&mut content, name, layers + 1)?;
            }
            FileKind::Zstd => {
                self.search_file(&mut zstd::Decoder::new(&mut whole).map_err(&failed)?, name, layers + 1)?
            }
            FileKind::Tar => self.search_tar(&mut whole, name, layers + 1)?,
            // A zip file's index is at its end, so it cannot be read as a stream and is saved to a temporary file
            // first.
            FileKind::Zip => {
                let path = self.directory.path().join(format!("zip-{layers}"));
                let file = self.save(&mut whole, name, &path, 0)?;
                fs::remove_file(&path).map_err(|error| self.directory.unsuitable(error.to_string()))?;
                self.search_zip(file, name, layers + 1)?;
            }
        }
        // Read this file to its end if it held the wanted snapshot, because the enclosing archive or decompressor
        // verifies its checksum only there. A database copied from a data directory has no other checksum.
        if (found_before + 1..=self.found.len()).contains(&self.wanted) {
            io::copy(&mut whole, &mut io::sink()).map_err(&failed)?;
        }
        Ok(())
    }

    fn search_tar(&mut self, reader: &mut dyn Read, name: &str, layers: usize) -> Result<(), Error> {
        let allowed = Cell::new(MAX_HEADER_BYTES);
        for entry in tar::Archive::new(Limited(reader, &allowed)).entries().map_err(unreadable(name))? {
            let mut entry = entry.map_err(unreadable(name))?;
            allowed.set(u64::MAX);
            let name = format!("{} in {name}", escape_bytes(&entry.path_bytes()));
            self.search_file(&mut entry, &name, layers)?;
            io::copy(&mut entry, &mut io::sink()).map_err(unreadable(&name))?;
            allowed.set(MAX_HEADER_BYTES);
        }
        Ok(())
    }

    fn search_zip(&mut self, file: File, name: &str, layers: usize) -> Result<(), Error> {
        let failed = |error| unreadable(name)(io::Error::other(error));
        let mut archive = zip::ZipArchive::new(BufReader::new(file)).map_err(failed)?;
        for number in 0..archive.len() {
            let mut entry = archive.by_index(number).map_err(failed)?;
            let name = format!("{} in {name}", escape_bytes(entry.name_raw()));
            self.search_file(&mut entry, &name, layers)?;
        }
        Ok(())
    }

    /// Copies the rest of `reader` to a new file, and fails if the disk is nearly full. `expected_bytes` is only an
    /// estimate, which the data may exceed.
    fn save(
        &self,
        reader: &mut dyn Read,
        name: &str,
        path: &Path,
        expected_bytes: u64,
    ) -> Result<File, Error> {
        self.directory.check_space(expected_bytes.saturating_add(SPARE_BYTES))?;
        let unwritable = |error: io::Error| self.directory.unsuitable(error.to_string());
        let mut file = private_file().read(true).create_new(true).open(path).map_err(unwritable)?;
        let (mut progress, mut done, mut chunk) = (ByteProgress::new("unpacking"), 0, Vec::new());
        loop {
            chunk.clear();
            match reader.take(CHUNK_BYTES as u64).read_to_end(&mut chunk).map_err(unreadable(name))? {
                0 => return Ok(file),
                bytes => done += bytes as u64,
            }
            if self.directory.check_space(SPARE_BYTES).is_err() {
                let why = format!("it is nearly full after {} of {name}", table::size(done));
                return Err(self.directory.unsuitable(why).into());
            }
            file.write_all(&chunk).map_err(unwritable)?;
            progress.set(done, expected_bytes.max(done));
        }
    }
}

impl Read for Limited<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(reader, allowed) = self;
        if allowed.get() == 0 {
            return Err(io::Error::other("a header is too long"));
        }
        let bytes = reader.take(allowed.get()).read(buffer)?;
        allowed.set(allowed.get() - bytes as u64);
        Ok(bytes)
    }
}

impl<R: BufRead> Read for GzipMembers<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let bytes = member.read(buffer)?;
            if bytes > 0 || buffer.is_empty() {
                return Ok(bytes);
            }
            let has_more = member.get_mut().fill_buf()?.first().is_some_and(|byte| *byte != 0);
            self.0 = self.0.take().filter(|_| has_more).map(|member| GzDecoder::new(member.into_inner()));
        }
        Ok(0)
    }
}

fn read_head(reader: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    reader.take(HEADER_PROBE_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

fn unreadable(name: &str) -> impl Fn(io::Error) -> Error {
    // Escape the message, because errors about a damaged tar header quote its raw bytes.
    move |error| Error::Unreadable(name.to_owned(), escape_bytes(error.to_string().as_bytes()))
}
