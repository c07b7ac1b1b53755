//! `decklog backup`, `decklog restore` and `decklog open`: the commands for a continuous backup. Only `backup follow`
//! changes the backed-up data. `restore` and `open` can also read snapshot files.

mod changes;
mod choice;
mod deletions;
mod findings;
mod follow;
mod list;
mod manifests;
mod open;
mod packed;
mod rescue;
mod restore;
mod restore_report;
mod scratch;
mod selection;
mod snapshot_file;
mod source;
#[cfg(test)]
mod tests;
mod times;
mod undo;
mod verify;

use std::ffi::OsString;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser};

use crate::backup::{self, Archive, BackupSummary, Timeline, records};
use crate::config::{AwsVariables, BackupLocation};
use crate::kubernetes;
use crate::net::client;
use crate::net::tls::TlsArguments;
use crate::server;
use crate::state::{etcd_files, snapshot};
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::tools::{temporary, terminal, utl, variables};
pub(super) use follow::is_follower_variable;
use selection::MissingKeys;

/// Write, inspect and verify a continuous backup. S3 access uses the AWS_* environment variables.
#[derive(Parser)]
#[command(name = "decklog backup", bin_name = "decklog backup")]
#[command(after_help = examples(&["decklog backup list s3://backups/prod"]))]
enum Command {
    /// Continuously back up any etcd cluster, as a client that only reads.
    #[command(after_help = examples(&[
        "decklog backup follow --endpoints https://etcd-1:2379 --to s3://backups/prod",
    ]))]
    Follow(Box<follow::Flags>),
    /// List the available restore points and any gaps.
    #[command(after_help = examples(&[
        "decklog backup list /var/backups/decklog",
        "decklog backup list s3://backups/prod -w json",
    ]))]
    List(Query),
    /// Check backup objects and hashes, and test the latest restore point in a temporary directory.
    #[command(after_help = examples(&["decklog backup verify s3://backups/prod"]))]
    Verify(verify::Flags),
    /// Show when keys, users and roles were written or deleted, and what changed.
    #[command(after_help = examples(&[
        r#"decklog backup changes s3://backups/prod --prefix /app/ --since "2h ago""#,
        r#"decklog backup changes s3://backups/prod --namespace shop --since "2h ago" --until "1h ago" --diff"#,
    ]))]
    Changes {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        filter: changes::ChangeFilter,
    },
    /// Request a new full backup, making later restore points independent of earlier objects.
    #[command(after_help = examples(&["decklog backup request-base s3://backups/prod"]))]
    RequestBase(Source),
}

#[derive(Args)]
struct Query {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args)]
struct Source {
    /// Backup directory or s3://BUCKET/PREFIX.
    #[arg(env = TlsArguments::variable("ETCD_BACKUP_TO"), value_name = "URL")]
    location: BackupLocation,
    #[command(flatten)]
    reading: ReadOptions,
}

#[derive(Args)]
struct ReadOptions {
    /// Key file for an encrypted backup, in the same format as on the server.
    #[arg(long, env = TlsArguments::variable("ETCD_BACKUP_KEY_FILE"), value_name = "FILE")]
    backup_key_file: Option<PathBuf>,
    /// Use only this timeline. Each cluster that writes to the backup has its own timeline.
    #[arg(long, value_name = "NUMBER")]
    timeline: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Archive(#[from] backup::Error),
    #[error(transparent)]
    Choice(#[from] choice::Error),
    #[error(transparent)]
    Findings(#[from] findings::Error),
    #[error(transparent)]
    Packed(#[from] packed::Error),
    #[error(transparent)]
    Utl(#[from] utl::Error),
    #[error(transparent)]
    Server(#[from] server::Error),
    #[error(transparent)]
    Snapshot(#[from] snapshot::Error),
    #[error(transparent)]
    EtcdFile(#[from] etcd_files::Error),
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Encryption(#[from] kubernetes::ConfigError),
    #[error(
        "{0} is a file, not a backup directory; to restore a snapshot, use decklog snapshot restore (for \
         individual keys, see docs/deleted-keys.md)"
    )]
    NoDirectory(PathBuf),
    #[error("{0} is a Decklog data directory; create a snapshot from it with decklog rescue DIR FILE")]
    DataDirectory(PathBuf),
    #[error("{0} is damaged: its content does not match its digest; use an intact copy of the snapshot")]
    WrongDigest(String),
    #[error("--entry selects a snapshot in an archive, but {0} is not an archive; omit the flag")]
    NoArchive(String),
    #[error("this is a snapshot, and only a continuous backup has restore points and timelines; {0}")]
    NoRestorePoints(&'static str),
    #[error("the snapshot contains only revisions {0} to {1}")]
    NotInSnapshot(i64, i64),
    #[error(
        "the snapshot has no {} at revision {revision}. {}. If it was already deleted, use an earlier \
         --revision or an older snapshot", absent.what, absent.hint
    )]
    NotAtRevision { absent: MissingKeys, revision: i64 },
    #[error(transparent)]
    Temporary(#[from] temporary::UnsuitableTempDir),
    #[error("cannot run {0}: {1}")]
    Command(PathBuf, io::Error),
    #[error("there is no backup in {0}")]
    Empty(BackupLocation),
    #[error("{0} is not a continuous backup; to use a snapshot in it, specify the file, such as {1}")]
    SnapshotDirectory(PathBuf, String),
    #[error("the backup has no timeline {0}; decklog backup list shows its timelines")]
    NoTimeline(u64),
    #[error("problems found in the backup: {0}")]
    Faults(usize),
    /// The command has already printed why it fails.
    #[error("the command failed")]
    Reported,
    #[error(
        "a cluster in this backup may already have been restored from this restore point; use the same point \
         for every member:{0}"
    )]
    SeveralPoints(String),
    #[error(
        "timeline {0} cannot be read, so its revisions are unknown; set --bump-revision higher than any \
         revision its clients have seen"
    )]
    UnknownRevisions(u64),
    #[error("the server is pruning timeline {0} faster than it can be read; increase --backup-keep")]
    PrunedWhileReading(u64),
    #[error(
        "some keys in the cluster are newer than the end of the backup; to overwrite them anyway, specify \
         --revision {0}"
    )]
    NewerThanBackup(i64),
    #[error(
        "that restore point has no {}. {}. Find the deletion with decklog backup changes, and choose a \
         restore point before it",
        .0.what, .0.hint
    )]
    NoKeys(MissingKeys),
    #[error(
        "that restore point has no {what}. The last one existed at --revision {revision}. If keys were \
         deleted one by one, use decklog backup changes to find the first deletion"
    )]
    DeletedEarlier { what: String, revision: i64 },
    #[error(
        "{key} has been terminating since {since}, so objects may be missing at that restore point; try \
         --revision {revision}, or an older snapshot"
    )]
    WasTerminating { key: String, since: String, revision: i64 },
    #[error("several API servers have used this store; choose one with --etcd-prefix: {0}")]
    SeveralRoots(String),
    #[error(
        "{key} belongs to Kubernetes, and writing it behind the API server's back can destroy live objects. \
         Nothing was written. Restore it through kubectl:\n{command}"
    )]
    KubernetesObject { key: String, command: String },
    #[error("--overwrite would write the latest state in the backup; choose --revision or --time")]
    NoRestorePoint,
    #[error("objects that could not be written whole: {0}")]
    ObjectsNotWritten(usize),
    #[error("all selected objects were left out; to include one, name its key with --only")]
    AllOmitted,
    #[error("changes that could not be shown whole: {0}; the first is to {1}")]
    ChangesNotShown(usize, String),
    #[error("--until is earlier than --since")]
    EmptyPeriod,
    #[error("{0} already exists; choose another name")]
    FileExists(PathBuf),
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
    #[error("cannot start: {0}")]
    Runtime(io::Error),
    #[error("cannot print: {0}")]
    Print(io::Error),
    #[error("{0}; rerun the command to restore the remaining keys")]
    Interrupted(client::Error),
    #[error("keys not restored because they were modified concurrently: {0}")]
    ConcurrentlyModified(usize),
    #[error("keys not restored because the cluster rejected them: {0}")]
    Refused(usize),
}

/// A backup whose objects have been listed, and which contains at least one timeline (the history of one cluster).
struct OpenBackup {
    archive: Archive,
    timelines: Vec<Timeline>,
    summary: BackupSummary,
    /// Hash of the cluster token and initial peer URLs of the cluster to be restored, or 0 if the command restores
    /// none.
    initial_cluster_hash: u64,
    /// The value of `--timeline`, if given.
    selected_timeline: Option<u64>,
    /// This machine's time when the backup had been listed, in microseconds since 1970.
    now: i64,
}

/// Runs `decklog backup` with the arguments after its name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let open = |source: &Source| {
        variables::warn(&variables::BACKUP);
        source.reading.open(&source.location)
    };
    let result = match Command::parse_from(std::iter::once("decklog backup".into()).chain(args)) {
        Command::Follow(flags) => return follow::run(*flags),
        Command::List(Query { source, output }) => {
            open(&source).and_then(|backup| list::run(&backup, output))
        }
        Command::Verify(flags) => open(&flags.query.source).and_then(|backup| verify::run(&backup, &flags)),
        Command::Changes { source, filter } => {
            open(&source).and_then(|backup| changes::run(&backup, &filter))
        }
        Command::RequestBase(source) => open(&source).and_then(|backup| request_full_backup(&backup)),
    };
    match result {
        // A closed pipe, as with `| head`, is not a failure.
        Err(Error::Print(error)) if error.kind() == ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(Error::Reported) => ExitCode::FAILURE,
        Err(error) => terminal::print_error(&format!("decklog backup: {error}")),
        Ok(()) => ExitCode::SUCCESS,
    }
}

/// Runs `decklog restore` with the arguments after its name.
pub(crate) fn restore(args: Vec<OsString>) -> ExitCode {
    variables::warn(&variables::BACKUP);
    variables::warn(&[variables::CONNECTION]);
    match restore::RestoreCommand::parse_from(std::iter::once("decklog restore".into()).chain(args)).run() {
        Err(error) => terminal::print_error(&format!("decklog restore: {error}")),
        Ok(()) => ExitCode::SUCCESS,
    }
}

/// Runs `decklog open` with the arguments after its name.
pub(crate) fn open(args: Vec<OsString>) -> ExitCode {
    variables::warn(&variables::BACKUP);
    let result = open::OpenCommand::parse_from(std::iter::once("decklog open".into()).chain(args)).run();
    result.unwrap_or_else(|error| terminal::print_error(&format!("decklog open: {error}")))
}

fn request_full_backup(backup: &OpenBackup) -> Result<(), Error> {
    let timeline = choice::only_one(backup.selected_timelines().collect())?;
    backup.archive.request_full_backup(timeline.number, timeline.last_segment)?;
    print_line(&format!(
        "Requested a full backup of timeline {}. The cluster starts it within 10 s; check the result with \
         decklog backup list.",
        timeline.number
    ));
    Ok(())
}

impl ReadOptions {
    fn open(&self, location: &BackupLocation) -> Result<OpenBackup, Error> {
        if let BackupLocation::Directory(path) = location
            && path.is_file()
        {
            return Err(Error::NoDirectory(path.clone()));
        }
        let variables = AwsVariables::from_env(&std::env::vars_os().collect::<Vec<_>>());
        let warn = |cause: &str| {
            terminal::print_stderr(&format!("Warning: {cause}"));
        };
        let archive =
            Archive::open_with_retries(location, self.backup_key_file.as_deref(), &variables, warn)?;
        let timelines = archive.catalog()?;
        let summary = archive.summary(&timelines)?;
        let backup = OpenBackup {
            timelines,
            summary,
            initial_cluster_hash: 0,
            archive,
            selected_timeline: self.timeline,
            now: records::now(),
        };
        match self.timeline {
            _ if backup.timelines.is_empty() => Err(snapshot_file::no_backup_error(location)),
            Some(number) if backup.selected_timelines().next().is_none() => Err(Error::NoTimeline(number)),
            _ => Ok(backup),
        }
    }
}

impl OpenBackup {
    /// Returns the timeline selected with `--timeline`, or all timelines without that flag.
    fn selected_timelines(&self) -> impl Iterator<Item = &Timeline> {
        self.timelines.iter().filter(|timeline| {
            self.selected_timeline.is_none_or(|selected_timeline| selected_timeline == timeline.number)
        })
    }
}

/// Prints a status line. Output errors are ignored, so that the work continues and determines the exit code.
fn print_line(line: &str) {
    let _ = terminal::print(&format!("{line}\n"));
}

/// Prints the command's main output, and fails if it cannot be written.
fn print(text: &str) -> Result<(), Error> {
    io::stdout().write_all(text.as_bytes()).map_err(Error::Print)
}

/// Formats a key or other bytes for display on one line. Control characters and invalid UTF-8 are escaped.
fn escape_bytes(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_control() { text.extend(letter.escape_default()) } else { text.push(letter) }
        }
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text
}

fn has_prefix(prefixes: &[OsString], key: &[u8]) -> bool {
    prefixes.iter().any(|prefix| key.starts_with(prefix.as_encoded_bytes()))
}

fn fail_on_faults(count: usize) -> Result<(), Error> {
    if count == 0 { Ok(()) } else { Err(Error::Faults(count)) }
}
