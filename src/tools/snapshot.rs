//! `decklog snapshot`: saves, checks and restores snapshots. The file format is etcd's. Flags, output and exit codes
//! are those of etcdctl and etcdutl.

mod save;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::{ArgAction, Args, Parser, Subcommand};
use tokio::runtime::Builder;

use crate::net::client::{self, ChannelOptions, ClientIdentity, ClientSettings, EndpointOrigin, EtcdClient};
use crate::net::login::UserArguments;
use crate::net::tls::TlsArguments;
use crate::tools::{terminal, utl};
pub(super) use save::{SaveError, save_to};

/// Pings find a dead server. A server may read for a long time before it sends the first bytes, so a timeout would not
/// do.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// An exit code of etcdutl.
const BAD_ARGUMENTS: u8 = 128;

/// Save, check and restore snapshots in etcd's file format.
#[derive(Debug, Parser)]
#[command(name = "decklog snapshot")]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Save the state of a server to a file.
    Save(SaveOptions),
    /// Check a snapshot file and show its summary.
    Status {
        #[command(flatten)]
        options: utl::StatusOptions,
        /// Output format: fields, json, simple or table.
        #[arg(short, long, default_value = "simple")]
        write_out: String,
    },
    /// Create a data directory from a snapshot file. Each member of the new cluster needs one.
    Restore(Box<utl::RestoreOptions>),
}

#[derive(Args, Debug)]
struct SaveOptions {
    #[command(flatten)]
    origin: EndpointOrigin,
    /// File to write.
    file: PathBuf,
    /// URL of the server. Without a scheme, any TLS flag turns TLS on.
    #[arg(long, env = "ETCDCTL_ENDPOINTS", default_value = "127.0.0.1:2379")]
    endpoints: String,
    /// Set this to false to use TLS without another TLS flag.
    #[arg(long, env = TlsArguments::variable("ETCDCTL_INSECURE_TRANSPORT"), value_parser = BoolishValueParser::new())]
    #[arg(action = ArgAction::Set, default_value = "true")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_transport: bool,
    #[command(flatten)]
    tls: TlsArguments,
    #[command(flatten)]
    user: UserArguments,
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
    let done = match &options.command {
        Command::Save(options) => save(options),
        Command::Status { options, write_out } => utl::status(options, write_out).map_err(Error::from),
        Command::Restore(options) => utl::restore(options).map_err(Error::from),
    };
    match done {
        Ok(text) => terminal::print(&text),
        Err(error) => {
            terminal::print_error(&format!("Error: {error}"));
            error.exit_code()
        }
    }
}

fn warn(text: &str) {
    terminal::print_error(&format!("Warning: {text}"));
}

fn save(options: &SaveOptions) -> Result<String, Error> {
    if options.endpoints.contains(',') {
        return Err(Error::Endpoints(options.endpoints.clone()));
    }
    let endpoints = options.origin.without_discovery(std::slice::from_ref(&options.endpoints))?;
    let mut channel = ChannelOptions::of_flags(&options.tls)?;
    channel.asks_for_tls |= !options.insecure_transport;
    channel.keepalive = Some((PING_INTERVAL, PING_INTERVAL));
    if channel.asks_for_tls && endpoints[0].to_ascii_lowercase().starts_with("http://") {
        warn("the TLS flags have no effect, because the endpoint begins with http://");
    }
    let identity = options.user.split().map_or(ClientIdentity::Anonymous, |(name, password)| {
        ClientIdentity::User { name: name.to_owned(), password: password.to_owned() }
    });
    let client = EtcdClient::new(ClientSettings::new(channel, identity), &endpoints)?;
    let runtime = Builder::new_current_thread().enable_all().build().map_err(Error::Runtime)?;
    runtime.block_on(async {
        client.connect().await?;
        Ok(save_to(&client, &options.file).await?)
    })
}
