//! `decklog rescue DIR FILE` writes a snapshot of everything that can be recovered from a corrupt data directory, and
//! reports what is lost. It never modifies the directory.
//!
//! `recovered` collects the intact changes from the store. `rebuild` copies them to a temporary store, and replays the
//! WAL on top. `ledger` decides which keys are proven to be up to date. This file decides whether a snapshot is
//! written, and `report` prints the result.

mod ledger;
mod rebuild;
mod recovered;
mod report;

use std::ffi::OsString;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

use crate::pipeline::apply;
use crate::server::process;
use crate::state::etcd_files;
use crate::state::mvcc;
use crate::storage;
use crate::storage::datadir::{self, DataDirPaths, DivergedMark};
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::tools::temporary::TemporaryDir;
use crate::tools::terminal;
use rebuild::RebuiltState;
use report::RescueReport;

/// The exit code if a snapshot was written, but some data was lost.
const PARTIAL: u8 = 3;

/// Salvage a corrupt data directory into a snapshot and report what was lost. The directory is not modified.
///
/// Exits with 0 if the snapshot is complete, 3 if it is partial, or 1 if none was written.
#[derive(Debug, Parser)]
#[command(name = "decklog rescue", bin_name = "decklog rescue")]
#[command(after_help = examples(&["decklog rescue /var/lib/decklog /mnt/spare/rescued.db"]))]
struct Options {
    /// Data directory of a stopped member.
    #[arg(value_name = "DIR")]
    data_dir: PathBuf,
    /// Snapshot file to create. Requires free disk space of three times the data size.
    file: PathBuf,
    /// WAL directory, if the member runs with --wal-dir.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Keep the last known values of keys that a lost write may have changed or deleted.
    #[arg(long)]
    keep_unproven: bool,
    /// Write a snapshot with authentication disabled, even if it may have been enabled on the member.
    #[arg(long)]
    allow_no_auth: bool,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(
        "{0} contains no Decklog data; check that it is the member's --data-dir and that its disk is mounted"
    )]
    NoData(PathBuf),
    #[error("{0} is in use by a running member; use decklog snapshot save, or stop the member first")]
    InUse(PathBuf),
    #[error("{0} already exists; choose another name")]
    Exists(PathBuf),
    #[error(
        "writing {0} would modify the corrupt directory; choose a file outside it, preferably on another disk"
    )]
    Inside(PathBuf),
    #[error("no snapshot was written. {0}")]
    NeedsConsent(String),
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
    #[error(transparent)]
    DataDir(#[from] datadir::Error),
    #[error(transparent)]
    Storage(#[from] storage::Error),
    #[error(transparent)]
    Keyspace(#[from] mvcc::Error),
    #[error(transparent)]
    Apply(#[from] apply::Error),
    #[error(transparent)]
    Export(#[from] etcd_files::Error),
}

/// Runs `decklog rescue` with the arguments after its name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let options = Options::parse_from(std::iter::once("rescue".into()).chain(args));
    // Abort on a panic, except in the storage engine, which panics on some kinds of corruption. Those panics are caught
    // and become errors, and are not printed.
    process::abort_on_panic(|reason| {
        terminal::print_stderr(reason);
    });
    if let Some(reason) = DivergedMark::of(&options.data_dir).reason() {
        terminal::print_stderr(&format!("decklog rescue: warning: {reason}"));
    }
    match options.rescue() {
        Ok(report) => {
            let file = &options.file;
            let printed = terminal::print(&options.output.render(|| report.text(file), || report.json(file)));
            if report.is_complete() { printed } else { ExitCode::from(PARTIAL) }
        }
        Err(error) => terminal::print_error(&format!("decklog rescue: {error}")),
    }
}

impl Options {
    fn rescue(&self) -> Result<RescueReport, Error> {
        let paths = self.paths()?;
        self.check_file(&paths)?;
        let _lock = lock(&paths)?;
        let temp_dir =
            TemporaryDir::beside(&self.file).map_err(|error| Error::Io(self.file.clone(), error))?;
        let _spinner = terminal::spinner(format!("reading {}", self.data_dir.display()));
        let (state, mut report) = RebuiltState::build(&paths, temp_dir.path())?;
        report.keeps_unproven = self.keep_unproven;
        self.check_consent(&report)?;
        let source = state.into_snapshot(&report)?;
        report.revision = source.revisions().0.0;
        temp_dir.save_snapshot(source, &self.file)?;
        Ok(report)
    }

    /// Refuses to write a snapshot that would have no keys, or that may have lost its authentication. The first case is
    /// overridden by `--keep-unproven`, which keeps possibly outdated keys, and the second by `--allow-no-auth`.
    fn check_consent(&self, report: &RescueReport) -> Result<(), Error> {
        let mut needs = Vec::new();
        if report.proven_keys == 0 && !report.unproven_keys.is_empty() && !self.keep_unproven {
            needs.push(
                "A lost write may have changed any key: use --keep-unproven to keep the last known values.",
            );
        }
        if report.has_unproven_users && !report.has_authentication && !self.allow_no_auth {
            needs.push(
                "Authentication may have been enabled: --allow-no-auth writes a snapshot that gives \
                        every client full access.",
            );
        }
        if needs.is_empty() {
            return Ok(());
        }
        terminal::print_stderr(&report.findings().join("\n"));
        Err(Error::NeedsConsent(needs.join(" ")))
    }

    /// Returns the paths within the data directory. The identity file, which normally determines the layout, may be
    /// lost, so the layout is inferred from the location of the store.
    fn paths(&self) -> Result<DataDirPaths, Error> {
        let mut paths = DataDirPaths::of(&self.data_dir, self.wal_dir.as_deref());
        if !paths.member_dir.exists() && paths.root.join(datadir::STORE).exists() {
            paths.member_dir = paths.root.clone();
            paths.wal_dir = self.wal_dir.clone().unwrap_or(paths.root.join(datadir::LOG));
        }
        // Fail on a permission error, so that an unreadable directory is not mistaken for lost data.
        for dir in [paths.store(), paths.wal_dir.clone()] {
            if let Err(error) = dir.read_dir()
                && error.kind() == ErrorKind::PermissionDenied
            {
                return Err(Error::Io(dir, error));
            }
        }
        let has_data = paths.store().exists() || paths.identity().exists();
        if has_data { Ok(paths) } else { Err(Error::NoData(paths.root)) }
    }

    fn check_file(&self, paths: &DataDirPaths) -> Result<(), Error> {
        if self.file.symlink_metadata().is_ok() {
            return Err(Error::Exists(self.file.clone()));
        }
        let dir = self.file.with_file_name(".").canonicalize();
        let dir = dir.map_err(|error| Error::Io(self.file.clone(), error))?;
        let contains_file = |member_path: &&PathBuf| {
            member_path.canonicalize().is_ok_and(|member_path| dir.starts_with(member_path))
        };
        match [&paths.root, &paths.wal_dir, &paths.store()].iter().any(contains_file) {
            true => Err(Error::Inside(self.file.clone())),
            false => Ok(()),
        }
    }
}

/// Locks the data directory, so that no server starts during the rescue. A missing or unusable lock file does not
/// prevent the rescue.
fn lock(paths: &DataDirPaths) -> Result<Option<File>, Error> {
    let file = File::open(paths.member_dir.join(datadir::LOCK)).ok();
    match file.as_ref().map(File::try_lock_shared) {
        Some(Err(TryLockError::WouldBlock)) => Err(Error::InUse(paths.root.clone())),
        _ => Ok(file),
    }
}
