//! `decklog inspect DIR` prints the contents of a data directory without modifying it. It reads a temporary copy of the
//! store, because the storage engine writes to its files when it opens them.

mod summary;

use std::ffi::OsString;
use std::fmt::Write;
use std::fs;
use std::io::Read;
use std::ops::ControlFlow;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use data_encoding::HEXLOWER;
use serde_json::{Value, json};

use crate::base::ids::FullRevision;
use crate::state::command;
use crate::state::members::SIZE_KEY;
use crate::state::mvcc::Keyspace;
use crate::storage::datadir::{self, DataDirPaths, MemberIdentity};
use crate::storage::disk::{Disk, RealDisk, private_file};
use crate::storage::wal::{self, InspectedRecord, Owner, WalEntry};
use crate::storage::{DiskStore, DiskStoreOptions, Store, Table};
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::tools::temporary::{self, TemporaryDir};
use crate::tools::terminal;
use crate::wire::etcdserverpb::Member;
use summary::{OmittedRecords, Summary};

/// Size of the chunks in which files are copied.
const COPY_CHUNK_BYTES: usize = 64 << 10;

/// Show a data directory's IDs, WAL, store, tables and checksums without modifying it.
#[derive(Debug, Parser)]
#[command(name = "decklog inspect")]
#[command(after_help = examples(&["decklog inspect /var/lib/decklog"]))]
struct Options {
    /// Data directory.
    directory: PathBuf,
    /// WAL directory, if it is outside the data directory.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// Also print every WAL record and lease.
    #[arg(long)]
    records: bool,
    /// Also print the commands in every WAL entry.
    #[arg(long)]
    entries: bool,
    #[command(flatten)]
    output: OutputArguments,
}

/// Why a directory cannot be inspected.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    #[error(transparent)]
    Store(#[from] crate::storage::Error),
    #[error(transparent)]
    Keyspace(#[from] crate::state::mvcc::Error),
    #[error(transparent)]
    Temporary(#[from] temporary::UnsuitableTempDir),
    #[error("{path}: {source}")]
    Io { path: String, source: std::io::Error },
    #[error("cannot print: {0}")]
    Print(#[from] std::fmt::Error),
}

/// Runs `decklog inspect` with the arguments after its name. If data is corrupt, it still prints everything, and then
/// fails.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let args = std::iter::once(OsString::from("decklog inspect")).chain(args);
    let options = match Options::try_parse_from(args) {
        Ok(options) => options,
        Err(error) => {
            let printed = error.print().is_ok();
            return if printed && !error.use_stderr() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
        }
    };
    let (entries, records) = (options.entries, options.records || options.entries);
    let mut report = Report { entries, records, ..Report::default() };
    let result = report.inspect_dir(&options);
    let text = || format!("{}{}", report.header, report.text);
    let printed = terminal::print(&options.output.render(text, || report.json(result.as_ref().err())));
    match result {
        Ok(()) if !report.damaged => printed,
        Ok(()) => ExitCode::FAILURE,
        Err(error) => terminal::print_error(&format!("decklog inspect: {error}")),
    }
}

#[derive(Default)]
struct Report {
    /// The first lines of the output: the IDs and the summary of the member's progress.
    header: String,
    text: String,
    /// The fields of the JSON output that have been determined so far.
    json_fields: Value,
    /// Whether to print every WAL record and lease.
    records: bool,
    /// Whether to print the commands in each WAL entry.
    entries: bool,
    omitted: OmittedRecords,
    /// The member and cluster IDs that each WAL segment should have.
    owner: Option<Owner>,
    damaged: bool,
}

impl Report {
    fn json(&self, error: Option<&Error>) -> Value {
        let mut json = self.json_fields.clone();
        json["ok"] = json!(!self.damaged && error.is_none());
        json["error"] = json!(error.map(ToString::to_string));
        json["details"] = self.text.lines().map(str::trim_start).collect();
        json
    }

    fn inspect_dir(&mut self, options: &Options) -> Result<(), Error> {
        let MemberIdentity { member, cluster, members, joins, .. } = datadir::identity(&options.directory)?;
        let how = if joins { "joined" } else { "began with" };
        for first in members {
            let urls: Vec<_> = first.peer_urls.iter().map(ToString::to_string).collect();
            writeln!(self.text, "  {how} {:016x}: {:?}, peers {urls:?}", first.id.0, first.name)?;
        }
        self.owner = Some(Owner { member, cluster });
        let paths = DataDirPaths::of(&options.directory, options.wal_dir.as_deref());
        let mut summary = Summary::default();
        // Inspect both the WAL and the store before returning an error. If one is lost, the other matters all the more.
        let wal_result = self.inspect_wal(&paths.wal_dir, &mut summary);
        let store_result = self.inspect_store(&paths.store(), &mut summary);
        write!(self.header, "member {:016x}, cluster {:016x}\n{summary}", member.0, cluster.0)?;
        self.json_fields["member"] = json!(format!("{:x}", member.0));
        self.json_fields["cluster"] = json!(format!("{:x}", cluster.0));
        self.json_fields["log"] = summary.json();
        wal_result.and(store_result)
    }

    fn inspect_wal(&mut self, directory: &Path, summary: &mut Summary) -> Result<(), Error> {
        let disk = RealDisk::existing(directory);
        writeln!(self.text, "log {}", disk.location())?;
        let mut printed = Ok(());
        wal::inspect(&disk, &mut |record| {
            summary.add_record(&record);
            if printed.is_ok() {
                printed = self.record(record);
            }
        })?;
        Ok(printed?)
    }

    fn record(&mut self, record: InspectedRecord) -> std::fmt::Result {
        if !self.records && self.omitted.try_add(&record) {
            return Ok(());
        }
        write!(self.text, "{}", std::mem::take(&mut self.omitted))?;
        match record {
            InspectedRecord::Head { segment, owner, hard_state } => {
                let wal::HardState { term, vote, commit } = hard_state;
                let foreign = self.owner.is_some_and(|expected| expected != owner);
                self.damaged |= foreign;
                let foreign = if foreign { ", NOT THIS MEMBER'S" } else { "" };
                writeln!(
                    self.text,
                    "  {segment} at 0: of {owner}{foreign}; term {term}, vote {vote:x}, commit {commit}"
                )
            }
            InspectedRecord::Batch { segment, offset, hard_state, entries: batch_entries } => {
                let span = match (batch_entries.first(), batch_entries.last()) {
                    (Some(marker), _) if marker.is_mark() => {
                        format!("the log begins after entry {} of term {}", marker.index, marker.term)
                    }
                    (Some(first), Some(last)) => format!("entries {} to {}", first.index, last.index),
                    _ => "no entries".to_owned(),
                };
                let bytes: usize = batch_entries.iter().map(|entry| entry.data.len()).sum();
                let wal::HardState { term, vote, commit } = hard_state;
                writeln!(
                    self.text,
                    "  {segment} at {offset}: term {term}, vote {vote:x}, commit {commit}; {span}, {bytes} bytes"
                )?;
                if self.entries {
                    batch_entries
                        .iter()
                        .filter(|entry| !entry.is_mark())
                        .try_for_each(|entry| self.entry(entry))?;
                }
                Ok(())
            }
            InspectedRecord::End { segment, offset } => {
                writeln!(self.text, "  {segment} at {offset}: continues in the next segment")
            }
            InspectedRecord::Closed { segment, offset } => {
                writeln!(self.text, "  {segment} at {offset}: closed by a clean shutdown")
            }
            InspectedRecord::Tail { segment, offset } => writeln!(self.text, "  {segment} at {offset}: ends"),
            InspectedRecord::Damaged { segment, offset } => {
                self.damaged = true;
                writeln!(self.text, "  {segment} at {offset}: DAMAGED")
            }
        }
    }

    fn entry(&mut self, entry: &WalEntry) -> std::fmt::Result {
        write!(self.text, "    entry {} of term {}:", entry.index, entry.term)?;
        match command::decode(entry.index, &entry.data) {
            Ok(batch) => {
                for command in &batch.commands {
                    write!(self.text, " {}", command::name(command))?;
                }
                writeln!(self.text)
            }
            Err(error) => {
                self.damaged = true;
                writeln!(self.text, " DAMAGED: {error}")
            }
        }
    }

    fn inspect_store(&mut self, directory: &Path, summary: &mut Summary) -> Result<(), Error> {
        let temp_dir = TemporaryDir::for_tool("inspect")?;
        let copy = temp_dir.path().join("store");
        copy_tree(directory, &copy)
            .map_err(|source| Error::Io { path: directory.display().to_string(), source })?;
        let store = Arc::new(DiskStore::open(&copy, &DiskStoreOptions::default())?);
        let (applied, sizes) = (store.applied(), store.sizes());
        writeln!(
            self.text,
            "store {}: the state after entry {} of term {}; {} bytes on disk, {} in use",
            directory.display(),
            applied.index,
            applied.term,
            sizes.on_disk,
            sizes.in_use
        )?;
        let (mut changes, mut first, mut last) = (0_u64, None, None);
        store.scan(FullRevision::default(), FullRevision::new(i64::MAX, 0), &mut |change| {
            changes += 1;
            first.get_or_insert(change.at.main);
            last = Some(change.at.main);
            ControlFlow::Continue(())
        })?;
        if let (Some(first), Some(last)) = (first, last) {
            writeln!(self.text, "  {changes} changes in revisions {first} to {last}, all checksums valid")?;
        }
        for table in [Table::Meta, Table::Lease, Table::Alarm, Table::Member, Table::Auth] {
            self.table(&*store, table)?;
        }
        let reader = Keyspace::recover(store)?.keyspace.reader();
        summary.add_store(applied, reader.revision());
        let hash = reader.hash_kv(0)?;
        self.json_fields["store"] = json!({
            "revision": hash.revision.0,
            "compacted": hash.compacted.0,
            "keys": reader.live_keys(),
            "hash": hash.hash,
            "bytes_on_disk": sizes.on_disk,
            "bytes_in_use": sizes.in_use,
        });
        writeln!(
            self.text,
            "  revision {}, compacted at {}, {} keys, HashKV {}",
            hash.revision,
            hash.compacted,
            reader.live_keys(),
            hash.hash
        )?;
        Ok(())
    }

    fn table(&mut self, store: &dyn Store, table: Table) -> Result<(), Error> {
        let rows = store.table(table)?;
        if table == Table::Lease && !self.records && !rows.is_empty() {
            writeln!(self.text, "  {} leases", rows.len())?;
            return Ok(());
        }
        for (key, value) in rows {
            write!(self.text, "  {table:?} ")?;
            match table {
                Table::Meta => {
                    writeln!(self.text, "{}: {}", String::from_utf8_lossy(&key), numbers(&value))?;
                }
                Table::Member if key == SIZE_KEY => {
                    let size = value.iter().fold(0, |size: u32, byte| size << 8 | u32::from(*byte));
                    writeln!(self.text, "desired size: {size}")?;
                }
                // One-byte keys hold the downgrade state, and the state that lets etcd and Decklog members share a
                // cluster.
                Table::Member if key.len() == 1 => {
                    writeln!(self.text, "{}: {}", key.escape_ascii(), value.escape_ascii())?;
                }
                Table::Member if key.len() == 9 => {
                    writeln!(self.text, "{}: permanently removed", HEXLOWER.encode(&key[1..]))?
                }
                Table::Member => match <Member as prost::Message>::decode(value) {
                    Ok(member) => writeln!(
                        self.text,
                        "{:016x}: {:?}{}, peers {:?}, clients {:?}",
                        member.id,
                        member.name,
                        if member.is_learner { ", learner" } else { "" },
                        member.peer_ur_ls,
                        member.client_ur_ls
                    )?,
                    Err(error) => {
                        self.damaged = true;
                        writeln!(self.text, "{}: DAMAGED: {error}", HEXLOWER.encode(&key))?;
                    }
                },
                Table::Lease => {
                    writeln!(self.text, "{}: ttl and remaining {}", HEXLOWER.encode(&key), numbers(&value))?
                }
                Table::Alarm | Table::Auth => {
                    writeln!(self.text, "{}: {}", HEXLOWER.encode(&key), HEXLOWER.encode(&value))?
                }
            }
        }
        Ok(())
    }
}

/// Formats the value of a table row as a list of big-endian 64-bit integers.
fn numbers(value: &[u8]) -> String {
    let numbers = value.as_chunks::<8>().0.iter().map(|bytes| i64::from_be_bytes(*bytes).to_string());
    numbers.collect::<Vec<_>>().join(", ")
}

fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        let kind = entry.file_type()?;
        if entry.file_name() == "ballast" {
            // The ballast file holds no data, and only reserves disk space.
            continue;
        }
        if kind.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else if kind.is_file() {
            // Copy only regular files. The store keeps its data in no other kind, and reading from a pipe could block.
            copy_file(&entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Copies a file sparsely, leaving holes in place of all-zero chunks. Most zeros are space that the WAL and the store
/// have preallocated or freed.
fn copy_file(from: &Path, to: &Path) -> std::io::Result<()> {
    let (mut from, to) = (fs::File::open(from)?, private_file().open(to)?);
    let mut chunk = vec![0; COPY_CHUNK_BYTES];
    let mut length = 0;
    loop {
        let bytes = from.read(&mut chunk)?;
        if bytes == 0 {
            return to.set_len(length);
        }
        if chunk[..bytes].iter().any(|byte| *byte != 0) {
            to.write_all_at(&chunk[..bytes], length)?;
        }
        length += bytes as u64;
    }
}
