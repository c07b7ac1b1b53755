//! `decklog snapshot`: saves, verifies and restores snapshots in etcd's file format. Flags, output and exit codes match
//! etcdctl and etcdutl.

mod save;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{Args, Parser, Subcommand};

use crate::net::client::{self, AccessArguments, ClientSettings, EtcdClient};
use crate::tools::help_text::examples;
use crate::tools::{runtime, terminal, utl};
pub(super) use save::{DigestCheck, SYNC_BYTES, SaveError, save_to};

/// The interval of the keepalive pings that detect a dead server. A timeout would not work, because a healthy server
/// may read for a long time before it sends the first bytes.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// etcdutl's exit code for invalid arguments.
const BAD_ARGUMENTS: u8 = 128;

/// Save, verify and restore snapshots in etcd's file format.
#[derive(Parser)]
#[command(name = "decklog snapshot")]
#[command(after_help = examples(&["decklog snapshot save snapshot.db"]))]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Save a server's snapshot to a file.
    #[command(after_help = examples(&["decklog snapshot save snapshot.db --endpoints db-0:2379"]))]
    Save(Box<SaveOptions>),
    /// Verify and save a snapshot from standard input, for containers without a shell.
    #[command(after_help = examples(&["decklog snapshot receive /data/snapshot.db < snapshot.db"]))]
    Receive {
        /// File to write.
        file: PathBuf,
    },
    /// Verify a snapshot file and show a summary.
    #[command(after_help = examples(&["decklog snapshot status snapshot.db -w table"]))]
    Status {
        #[command(flatten)]
        options: Box<utl::StatusOptions>,
        /// Output format: fields, json, simple or table.
        #[arg(short, long, default_value = "simple")]
        write_out: String,
    },
    /// Create a data directory from a snapshot. Run this for each new member.
    #[command(after_help = examples(&[
        "decklog snapshot restore snapshot.db --data-dir restored --bump-revision 1000000000 --mark-compacted",
    ]))]
    Restore(Box<utl::RestoreOptions>),
}

#[derive(Args)]
#[command(mut_arg("endpoints", |flag| flag.help("URL of a single server. If the scheme is omitted, any TLS flag enables TLS")))]
#[command(mut_arg("dial_timeout", |flag| flag.default_value("10s")))]
// Ignore `ETCDCTL_COMMAND_TIMEOUT`, which is meant for short requests and must not abort a transfer.
#[command(mut_arg("command_timeout", |flag| flag.env(None).help("Timeout for the transfer")))]
struct SaveOptions {
    /// File to write.
    file: PathBuf,
    #[command(flatten)]
    access: AccessArguments,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Utl(#[from] utl::Error),
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Save(#[from] SaveError),
    #[error("cannot start: {0}")]
    Runtime(io::Error),
    #[error("snapshot must be requested to one selected node, not multiple {0:?}")]
    Endpoints(String),
}

impl Error {
    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Utl(error) => error.exit_code(),
            Self::Endpoints(_) => BAD_ARGUMENTS.into(),
            _ => ExitCode::FAILURE,
        }
    }
}

/// Runs the tool with the arguments after `snapshot`.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let args = std::iter::once(OsString::from("decklog snapshot")).chain(args);
    let options = match Options::try_parse_from(args) {
        Ok(options) => options,
        Err(error) => {
            let printed = error.print().is_ok();
            return match error.kind() {
                _ if printed && !error.use_stderr() => ExitCode::SUCCESS,
                ErrorKind::MissingRequiredArgument => BAD_ARGUMENTS.into(),
                _ => ExitCode::FAILURE,
            };
        }
    };
    let result = match &options.command {
        Command::Save(options) => runtime::block_on(save(options)).map_err(Error::Runtime).flatten(),
        Command::Receive { file } => save::receive(file).map_err(Error::from),
        Command::Status { options, write_out } => utl::status(options, write_out).map_err(Error::from),
        Command::Restore(options) => utl::restore(options).map_err(Error::from),
    };
    match result {
        Ok(text) => terminal::print(&text),
        Err(error) => {
            terminal::print_stderr(&format!("Error: {error}"));
            error.exit_code()
        }
    }
}

fn warn(text: &str) {
    terminal::print_stderr(&format!("Warning: {text}"));
}

async fn save(options: &SaveOptions) -> Result<String, Error> {
    let endpoints = options.access.servers().await?;
    if endpoints.len() > 1 {
        return Err(Error::Endpoints(endpoints.join(",")));
    }
    let mut channel = options.access.channel()?;
    channel.keepalive = Some((PING_INTERVAL, PING_INTERVAL));
    if channel.requests_tls && endpoints[0].to_ascii_lowercase().starts_with("http://") {
        warn("the TLS flags have no effect, because the endpoint begins with http://");
    }
    let settings = ClientSettings::new(channel, options.access.identity(terminal::prompt_password)?);
    let client = EtcdClient::new(settings, &endpoints)?.with_timeout(options.access.command_timeout);
    client.connect().await?;
    Ok(save_to(&client, &options.file).await?)
}
