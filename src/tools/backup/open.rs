//! `decklog open`, which serves a temporary copy of a snapshot file or of a restore point in a backup. The copy is an
//! ordinary single member that runs in this process and is restored into a private directory. It listens only on a Unix
//! socket in that directory.

mod directory;
mod restore;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Parser;
use tokio::task::spawn_blocking;

use super::choice::PointSelector;
use super::snapshot_file::{EntryChoice, SnapshotFile};
use super::{Error, ReadOptions, print, times};
use crate::config::{self, BackupLocation, Config, CopyAccess, Invocation};
use crate::net::client::{ChannelOptions, ClientIdentity, ClientSettings, EtcdClient};
use crate::net::tls::TlsArguments;
use crate::server::{self, OpenedStore, process};
use crate::tools::ctl::prefix_range;
use crate::tools::help_text::examples;
use crate::tools::temporary::CleanupGuard;
use crate::tools::ui_server::ConsoleServer;
use crate::tools::{runtime, terminal, utl};
use crate::wire::etcdserverpb::RangeRequest;
use directory::CopyDirectory;

const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The `ETCDCTL_` variables that are safe to use with the temporary copy that `decklog open` serves. Others could
/// direct a command to production, or make it require TLS.
const KEPT_VARIABLES: [&str; 4] = ["ENDPOINTS", "COMMAND_TIMEOUT", "HEX", "WRITE_OUT"];

/// Serve a temporary copy of a snapshot or restore point for etcdctl and the console. The source is not modified.
/// The copy is stored under $TMPDIR and deleted on exit.
#[derive(Parser)]
#[command(name = "decklog open", bin_name = "decklog open")]
#[command(after_help = examples(&[
    "decklog open snapshot.db",
    r#"decklog open s3://backups/prod --time "10m ago" -- decklog ctl get /app/ --prefix"#,
]))]
pub(super) struct OpenCommand {
    /// Snapshot file (plain, gzip, zip, zstd or tar), data directory of a stopped etcd member, backup directory, or
    /// s3://BUCKET/PREFIX.
    #[arg(env = TlsArguments::variable("ETCD_BACKUP_TO"))]
    source: BackupLocation,
    /// Open the last restore point at this revision. Default: the latest restore point.
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..), conflicts_with = "time")]
    revision: Option<i64>,
    /// Open the backup as of this time: 2026-12-25T14:30:00Z, "yesterday 14:30" (local time), or "10m ago".
    #[arg(long, value_parser = times::parse)]
    time: Option<i64>,
    #[command(flatten)]
    reading: ReadOptions,
    #[command(flatten)]
    entry: EntryChoice,
    /// Allow changes to keys and leases in the copy. Changes are discarded on exit.
    #[arg(long)]
    writable: bool,
    /// Run this command with ETCDCTL_ENDPOINTS pointing to the copy, and return its exit code.
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl OpenCommand {
    pub fn run(&self) -> Result<ExitCode, Error> {
        let directory = CopyDirectory::create()?;
        let config = self.configure(&directory).map_err(utl::Error::from)?;
        let (store, name) = self.restore(&config, &directory)?;
        let max_open_files = process::use_all_files().map_err(Error::Runtime)?;
        let work = async {
            let opened = server::Opened { store: Some(store), listener: None };
            let mut running = server::start(config, max_open_files, opened).await?;
            let result = tokio::select! {
                result = self.serve(&name, directory.endpoint()) => result,
                failure = running.failed() => Err(failure.into()),
            };
            CleanupGuard::terminate_child();
            // The temporary member's data directory is about to be deleted, so a failure to save its data does not
            // matter.
            drop(running.stop().await);
            result
        };
        runtime::block_on(work).map_err(Error::Runtime)?
    }

    /// Builds the configuration of the temporary member that `decklog open` runs, ignoring environment variables. An
    /// operator's shell may have a real member's variables, which would make the temporary member write to that
    /// member's backup.
    fn configure(&self, directory: &CopyDirectory) -> Result<Config, config::Error> {
        let endpoint = directory.endpoint();
        let flags = [
            "--name=copy".to_owned(),
            format!("--data-dir={}", directory.data_dir().display()),
            format!("--listen-client-urls={endpoint}"),
            format!("--advertise-client-urls={endpoint}"),
            // Use a peer URL on which nothing listens, because the default could belong to a real member on this
            // machine.
            format!("--initial-advertise-peer-urls={endpoint}-unused"),
            format!("--initial-cluster=copy={endpoint}-unused"),
        ];
        let Invocation::Serve(mut config) =
            config::load(flags.map(OsString::from).into(), &[], config::DataDirs::EMPTY)?
        else {
            unreachable!("none of these flags prints a text");
        };
        config.listen.peer.clear();
        config.limits.quota_bytes = None;
        config.copy = Some(if self.writable { CopyAccess::Writable } else { CopyAccess::ReadOnly });
        Ok(*config)
    }

    /// Restores the snapshot or backup into a temporary data directory. Returns its store, and a description of the
    /// source for messages.
    fn restore(&self, config: &Config, directory: &CopyDirectory) -> Result<(OpenedStore, String), Error> {
        let wanted = self.revision.map(PointSelector::Revision).or(self.time.map(PointSelector::Time));
        if let Some(path) = SnapshotFile::path_in(&self.source)? {
            if wanted.is_some() || self.reading.timeline.is_some() {
                return Err(Error::NoRestorePoints(
                    "open it without selecting either, and read its history with etcdctl get --rev",
                ));
            }
            let file = SnapshotFile::open(&path, self.entry)?;
            directory.check_space(file.state.pair_bytes())?;
            let name = file.name.clone();
            if file.state.pair_bytes() == 0 {
                terminal::print_stderr(&format!(
                    "Warning: {name} has no keys. etcd stores v2 API keys outside its database, so only etcd \
                     itself can show them."
                ));
            }
            return Ok((restore::from_file(config, file)?, name));
        }
        self.entry.reject_if_set(&self.source)?;
        let backup = self.reading.open(&self.source)?;
        let (replay, _) = wanted.unwrap_or(PointSelector::Latest).find(&backup)?;
        directory.check_space(replay.pair_bytes())?;
        let (timeline, time) = (replay.full_backup.timeline, times::format_time(replay.point.time));
        let name = format!("{}, timeline {timeline}, at {time}", self.source);
        Ok((restore::from_replay(config, &backup.archive, &replay)?, name))
    }

    /// Runs the user's command against the temporary member at `endpoint`. Without a command, serves the web console
    /// until a signal stops the process.
    async fn serve(&self, name: &str, endpoint: String) -> Result<ExitCode, Error> {
        let channel = ChannelOptions::from_flags(&TlsArguments::default())?;
        let settings = ClientSettings::new(channel, ClientIdentity::Anonymous);
        let client =
            EtcdClient::new(settings, std::slice::from_ref(&endpoint))?.with_timeout(Some(CALL_TIMEOUT));
        let (key, range_end) = prefix_range("".into());
        let all =
            client.call(RangeRequest { key, range_end, count_only: true, ..Default::default() }).await?;
        let summary = format!(
            "Opened {name}: revision {}, keys: {}. This is a temporary, {} copy.",
            all.header.unwrap_or_default().revision,
            all.count,
            if self.writable { "writable" } else { "read-only" }
        );
        if let Some((executable, args)) = self.command.split_first() {
            // Print the summary of the opened data to standard error, because standard output belongs to the user's
            // command.
            terminal::print_stderr(&summary);
            return run_command(Command::new(executable).args(args).env("ETCDCTL_ENDPOINTS", endpoint)).await;
        }
        let console = ConsoleServer::for_copy(client, name, !self.writable).await.map_err(Error::Runtime)?;
        let unset: String = unsuitable_variables().map(|name| format!("unset {name}\n")).collect();
        print(&format!(
            "{summary}\nAuthentication is disabled, and leases do not expire. Press Ctrl-C to delete the \
             copy.\nConsole: {}\n{unset}export ETCDCTL_ENDPOINTS={endpoint}\n",
            console.link().map_err(Error::Runtime)?
        ))?;
        match console.serve().await {}
    }
}

fn unsuitable_variables() -> impl Iterator<Item = String> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names.filter(|name| name.strip_prefix("ETCDCTL_").is_some_and(|rest| !KEPT_VARIABLES.contains(&rest)))
}

async fn run_command(command: &mut Command) -> Result<ExitCode, Error> {
    for name in unsuitable_variables() {
        command.env_remove(name);
    }
    let executable = command.get_program().to_owned();
    let failed = |error| Error::Command(executable.clone().into(), error);
    let wait = CleanupGuard::spawn_child(command).map_err(failed)?;
    let status = spawn_blocking(wait).await.expect("waiting does not panic").map_err(failed)?;
    // As in shells, a command killed by a signal yields 128 plus the signal number.
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
}
