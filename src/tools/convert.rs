//! `decklog import` and `decklog export`: convert a stopped member's data directory from etcd's format to Decklog's,
//! and back.

use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser};

use crate::base::version::etcd_cluster_version;
use crate::config::{self, Config, Invocation};
use crate::server::convert::{self, Conversion, Converted};
use crate::storage::datadir::{self, DataDirPaths};
use crate::tools::help_text::examples;
use crate::tools::terminal;

/// Convert a stopped etcd member's data directory (3.4 to 3.7) to Decklog's format. The original data is kept.
#[derive(Debug, Parser)]
#[command(name = "decklog import", bin_name = "decklog import")]
#[command(after_help = examples(&["decklog import /var/lib/etcd --dry-run"]))]
struct ImportOptions {
    #[command(flatten)]
    directory: Directory,
    /// etcd version that wrote the WAL, such as 3.5.16. Required only if patch versions apply one of its entries
    /// differently.
    #[arg(long, value_name = "VERSION", value_parser = full_version)]
    etcd_version: Option<String>,
}

/// Convert a stopped member's data directory to etcd's format, so that etcd can start as the same member. The
/// original data is kept.
#[derive(Debug, Parser)]
#[command(name = "decklog export", bin_name = "decklog export")]
#[command(after_help = examples(&["decklog export /var/lib/etcd --dry-run"]))]
struct ExportOptions {
    #[command(flatten)]
    directory: Directory,
    /// Cluster version to record for a single-member cluster. Older etcd versions then reject the data. By default,
    /// etcd uses its own version.
    #[arg(long, value_name = "VERSION", value_parser = ["3.4", "3.5", "3.6", "3.7"])]
    to: Option<String>,
}

#[derive(Args, Debug)]
struct Directory {
    /// Data directory (the parent of member/).
    #[arg(value_name = "DIR")]
    data_dir: PathBuf,
    /// WAL directory, if the member runs with --wal-dir.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Check whether the directory can be converted, without converting it.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    Convert(#[from] convert::Error),
    #[error(
        "the data belongs to user {0}, who could not access files created by root; run this command as that \
         user, for example with sudo -u '#{0}'"
    )]
    OtherOwner(u32),
    #[error("{0} is a file, not a data directory; for a snapshot, use decklog snapshot restore")]
    NoDirectory(PathBuf),
}

/// Runs `decklog import` with the arguments after its name.
pub(crate) fn import(args: Vec<OsString>) -> ExitCode {
    let ImportOptions { directory, etcd_version } =
        Parser::parse_from(std::iter::once("import".into()).chain(args));
    let owner = datadir::owner(&directory.data_dir);
    directory.run("Decklog", owner, |conversion| convert::import(conversion, etcd_version.as_deref()))
}

/// Runs `decklog export` with the arguments after its name.
pub(crate) fn export(args: Vec<OsString>) -> ExitCode {
    let ExportOptions { directory, to } = Parser::parse_from(std::iter::once("export".into()).chain(args));
    let version = to.map(|minor| format!("{minor}.0"));
    // After root ran `--take-over`, root owns Decklog's files, even if etcd's `member/` directory belongs to another
    // user. So find Decklog's user from the owner of Decklog's identity file. The export hands its files to the owner
    // of `member/`.
    let identity = DataDirPaths::of(&directory.data_dir, None).identity();
    let owner = identity.metadata().ok().map(|metadata| metadata.uid());
    directory.run("etcd", owner, |conversion| convert::export(conversion, version.as_deref()))
}

fn full_version(text: &str) -> Result<String, &'static str> {
    let version = etcd_cluster_version(text).filter(|_| text.split('.').count() == 3);
    version
        .map(|_| text.to_owned())
        .ok_or("expected a full etcd version from 3.4 to 3.7, such as 3.5.16, as printed by etcd --version")
}

impl Directory {
    /// Runs the conversion and prints its result. `target` is the server that will use the data, "Decklog" or "etcd".
    /// `owner` is the user ID that Decklog runs as.
    fn run(
        &self,
        target: &str,
        owner: Option<u32>,
        convert: impl FnOnce(&Conversion<'_>) -> Result<Converted, convert::Error>,
    ) -> ExitCode {
        let report = |line: &str| {
            terminal::print_stderr(line);
        };
        let converted = check_owner(owner).and_then(|()| self.config()).and_then(|config| {
            Ok(convert(&Conversion { config: &config, is_dry_run: self.dry_run, report: &report })?)
        });
        let path = self.data_dir.display();
        match converted {
            Ok(Converted::Possible) => terminal::print(&format!("{path} can be converted for {target}\n")),
            Ok(Converted::Done(kept)) => {
                let kept = kept.iter().map(|dir| format!("the old data is in {}\n", dir.display()));
                terminal::print(&format!("{path} is ready for {target}\n{}", kept.collect::<String>()))
            }
            Err(error) => terminal::print_error(&format!("decklog: {error}")),
        }
    }

    /// Returns the default server configuration, with the data and WAL directories from the command line.
    fn config(&self) -> Result<Config, Error> {
        if self.data_dir.is_file() {
            return Err(Error::NoDirectory(self.data_dir.clone()));
        }
        let Invocation::Serve(config) = config::load(Vec::new(), &[], config::DataDirs::EMPTY)? else {
            unreachable!("only flags ask for a text");
        };
        Ok(Config { data_dir: self.data_dir.clone(), wal_dir: self.wal_dir.clone(), ..*config })
    }
}

fn check_owner(owner: Option<u32>) -> Result<(), Error> {
    match owner {
        Some(owner @ 1..) if rustix::process::geteuid().is_root() => Err(Error::OtherOwner(owner)),
        _ => Ok(()),
    }
}
