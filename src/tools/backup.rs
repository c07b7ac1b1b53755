//! `decklog snapshot`: saves, checks and restores snapshots. The file format is etcd's. Flags, output and exit codes
//! are those of etcdctl and etcdutl.

mod save;

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::{ArgAction, Args, Parser, Subcommand};
use tokio::runtime::Builder;

use crate::config::{self, Config, Invocation};
use crate::net::client::{self, ChannelOptions, ClientIdentity, ClientSettings, EtcdClient};
use crate::net::login::UserArguments;
use crate::net::tls::TlsArguments;
use crate::server;
use crate::state::etcd_files::{self, Restore, SnapshotStatus, check_digest};
use crate::tools::{console, table};
pub(super) use save::{SaveError, save_to};

/// Pings find a dead server. A server may read for a long time before it sends the first bytes, so a timeout would not
/// do.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Leaves room for all revisions that a cluster can ever write.
const MAX_BUMP: i64 = 1 << 61;
/// Exit codes of etcdutl.
const BAD_ARGUMENTS: u8 = 128;
const BAD_OUTPUT: u8 = 4;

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
    Status(StatusOptions),
    /// Create a data directory from a snapshot file. Each member of the new cluster needs one.
    Restore(Box<RestoreOptions>),
}

#[derive(Args, Debug)]
struct SaveOptions {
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

#[derive(Args, Debug)]
struct StatusOptions {
    /// Snapshot file.
    file: PathBuf,
    /// Output format: fields, json, simple or table.
    #[arg(short, long, default_value = "simple")]
    write_out: String,
    #[command(flatten)]
    unused: ConnectionFlags,
}

/// etcdctl's flags for a connection. Runbooks also pass them to the commands that only read a file.
#[derive(Args, Debug, Default, PartialEq)]
struct ConnectionFlags {
    #[arg(long, hide = true)]
    endpoints: Vec<String>,
    #[arg(long, hide = true)]
    cacert: Option<String>,
    #[arg(long, hide = true)]
    cert: Option<String>,
    #[arg(long, hide = true)]
    key: Option<String>,
    #[arg(long, hide = true)]
    user: Option<String>,
    #[arg(long, hide = true)]
    password: Option<String>,
    #[arg(long, hide = true)]
    dial_timeout: Option<String>,
    #[arg(long, hide = true)]
    command_timeout: Option<String>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true)]
    insecure_transport: Option<Option<String>>,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true)]
    insecure_skip_tls_verify: Option<Option<String>>,
}

impl ConnectionFlags {
    fn warn_if_given(&self) {
        if *self != Self::default() {
            warn("flags for a connection have no effect, because this command only reads a file");
        }
    }
}

#[derive(Args, Debug)]
struct RestoreOptions {
    /// Snapshot file.
    file: PathBuf,
    /// Data directory to create. Default: NAME.decklog, as for the server.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Directory of the raft log, if it is not in the data directory.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
    /// Name of this member.
    #[arg(long, default_value = "default")]
    name: String,
    /// Names and peer URLs of the members, as name=url, separated by commas.
    #[arg(long, default_value = "default=http://localhost:2380")]
    initial_cluster: String,
    /// Token of the new cluster.
    #[arg(long, default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// Peer URLs of this member.
    #[arg(long, default_value = "http://localhost:2380")]
    initial_advertise_peer_urls: String,
    /// Accept a file without a digest, such as a copy from a data directory of etcd.
    #[arg(long, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    skip_hash_check: bool,
    /// Number to add to the revision of the snapshot.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..=MAX_BUMP))]
    bump_revision: i64,
    /// Mark all earlier revisions as compacted; required with --bump-revision.
    #[arg(long, value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    mark_compacted: bool,
    #[command(flatten)]
    unused: ConnectionFlags,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    File(#[from] etcd_files::Error),
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    Server(#[from] server::Error),
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Save(#[from] SaveError),
    #[error("cannot start: {0}")]
    Runtime(io::Error),
    #[error("snapshot must be requested to one selected node, not multiple {0:?}")]
    Endpoints(String),
    #[error("unknown output format {0:?}: use fields, json, simple or table")]
    Output(String),
    #[error("protobuf not supported as output format")]
    Protobuf,
    #[error("--mark-compacted required if --revision-bump > 0")]
    BumpWithoutMark,
    #[error("--mark-compacted requires --bump-revision")]
    MarkWithoutBump,
    #[error("data-dir {0:?} not empty or could not be read")]
    DataDir(PathBuf),
    #[error("wal-dir {0:?} exists")]
    WalDir(PathBuf),
}

impl Error {
    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Protobuf | Self::Output(_) => BAD_OUTPUT.into(),
            Self::BumpWithoutMark | Self::MarkWithoutBump | Self::Endpoints(_) => BAD_ARGUMENTS.into(),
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
        Command::Status(options) => status(options),
        Command::Restore(options) => restore(options),
    };
    match done {
        Ok(text) => console::print(&text),
        Err(error) => {
            console::print_error(&format!("Error: {error}"));
            error.exit_code()
        }
    }
}

fn warn(text: &str) {
    console::print_error(&format!("Warning: {text}"));
}

fn save(options: &SaveOptions) -> Result<String, Error> {
    if options.endpoints.contains(',') {
        return Err(Error::Endpoints(options.endpoints.clone()));
    }
    let endpoint = options.endpoints.trim();
    let mut channel = ChannelOptions::of_flags(&options.tls)?;
    channel.asks_for_tls |= !options.insecure_transport;
    channel.keepalive = Some((PING_INTERVAL, PING_INTERVAL));
    if channel.asks_for_tls && endpoint.to_ascii_lowercase().starts_with("http://") {
        warn("the TLS flags have no effect, because the endpoint begins with http://");
    }
    let identity = options.user.split().map_or(ClientIdentity::Anonymous, |(name, password)| {
        ClientIdentity::User { name: name.to_owned(), password: password.to_owned() }
    });
    let client = EtcdClient::new(ClientSettings::new(channel, identity), &[endpoint.to_owned()])?;
    let runtime = Builder::new_current_thread().enable_all().build().map_err(Error::Runtime)?;
    runtime.block_on(async {
        client.connect().await?;
        Ok(save_to(&client, &options.file).await?)
    })
}

fn status(options: &StatusOptions) -> Result<String, Error> {
    options.unused.warn_if_given();
    let format = options.write_out.as_str();
    match format {
        "protobuf" => return Err(Error::Protobuf),
        "fields" | "json" | "simple" | "table" => {}
        _ => return Err(Error::Output(format.to_owned())),
    }
    match check_digest(&options.file) {
        // As in etcdutl, a file from a data directory is accepted. It has no digest.
        Err(etcd_files::Error::NoDigest) | Ok(()) => {}
        Err(error) => return Err(error.into()),
    }
    let status = SnapshotStatus::of(&options.file)?;
    let SnapshotStatus { hash, revision, keys, bytes, version } = &status;
    Ok(match format {
        "json" => {
            let version = serde_json::json!(version);
            format!(
                "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{keys},\"totalSize\":{bytes},\"version\":{version}}}\n"
            )
        }
        "fields" => format!(
            "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {keys}\n\"Size\" : {bytes}\n\"Version\" : {version:?}\n"
        ),
        "table" => table::render(
            &["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"],
            &[row(&status).to_vec()],
        ),
        _ => row(&status).join(", ") + "\n",
    })
}

fn row(SnapshotStatus { hash, revision, keys, bytes, version }: &SnapshotStatus) -> [String; 5] {
    [format!("{hash:x}"), revision.to_string(), keys.to_string(), table::size(*bytes), version.clone()]
}

fn restore(options: &RestoreOptions) -> Result<String, Error> {
    options.unused.warn_if_given();
    match (options.bump_revision, options.mark_compacted) {
        (1.., false) => return Err(Error::BumpWithoutMark),
        (0, true) => return Err(Error::MarkWithoutBump),
        _ => {}
    }
    let data_dir = options.data_dir.clone().unwrap_or_else(|| format!("{}.decklog", options.name).into());
    let is_free = match fs::read_dir(&data_dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    if !is_free {
        return Err(Error::DataDir(data_dir));
    }
    if let Some(wal_dir) = options.wal_dir.as_ref().filter(|path| path.exists()) {
        return Err(Error::WalDir(wal_dir.clone()));
    }
    let config = config_of(options, &data_dir)?;
    if !options.skip_hash_check {
        check_digest(&options.file)?;
    }
    let bump = options.mark_compacted.then_some(options.bump_revision);
    let state = Restore::open(&options.file, bump)?;
    for lease in state.missing_leases() {
        warn(&format!("keys refer to the missing lease {:016x}; they stay until you revoke it", lease.0));
    }
    server::restore(&config, |store, position, members| {
        Ok::<_, Error>(state.fill(store, position, members)?)
    })?;
    Ok(format!("restored {} to {}\n", options.file.display(), data_dir.display()))
}

/// Builds the configuration from the server's flags, so that the server computes the same ids of members and cluster.
fn config_of(options: &RestoreOptions, data_dir: &Path) -> Result<Config, Error> {
    let flags = [
        ("--name", options.name.as_ref()),
        ("--data-dir", data_dir.as_os_str()),
        ("--initial-cluster", options.initial_cluster.as_ref()),
        ("--initial-cluster-token", options.initial_cluster_token.as_ref()),
        ("--initial-advertise-peer-urls", options.initial_advertise_peer_urls.as_ref()),
    ];
    let wal_dir = options.wal_dir.as_ref().map(|path| ("--wal-dir", path.as_os_str()));
    let args = flags.into_iter().chain(wal_dir).flat_map(|(flag, value)| [flag.into(), value.to_owned()]);
    match config::load(args.collect(), &[], &|_| false)? {
        Invocation::Serve(config) => Ok(*config),
        Invocation::Print(_) => unreachable!("none of these flags prints a text"),
    }
}
