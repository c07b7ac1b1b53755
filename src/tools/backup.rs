//! `decklog snapshot`: saves, checks and restores snapshots. The file format is etcd's. Flags, output and exit codes
//! are those of etcdctl and etcdutl.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::error::ErrorKind;
use clap::{ArgAction, Args, Parser, Subcommand};
use tokio::runtime::Builder;
use tokio::time::timeout;
use tonic::transport::Endpoint;

use crate::config::{self, Config, Invocation};
use crate::net::login::{UserArguments, with_token};
use crate::net::tls::{self, TlsArguments};
use crate::net::{Dialer, Target};
use crate::server;
use crate::state::etcd_files::{self, Restore, SnapshotStatus, check_digest};
use crate::storage::disk::{private_file, sync_name};
use crate::tools::{console, table};
use crate::wire::etcdserverpb::SnapshotRequest;
use crate::wire::etcdserverpb::maintenance_client::MaintenanceClient;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pings find a dead server. A server may read for a long time before it sends the first bytes, so a timeout would not
/// do.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Bytes between two syncs. One sync at the end would block a server on the same disk for too long.
const SYNC_BYTES: usize = 8 << 20;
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
    Tls(#[from] tls::Error),
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
    #[error("snapshot must be requested to one selected node, not multiple {0:?}")]
    Endpoints(String),
    #[error("{endpoint} cannot be reached: {why}")]
    Unreachable { endpoint: String, why: String },
    #[error("cannot get a snapshot from the server: {}", .0.message())]
    Refused(#[from] tonic::Status),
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

/// Creates a file that only its owner can read. An earlier file of this name would keep its mode and its readers.
fn create_anew(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => private_file().create_new(true).open(path),
    }
}

fn save(options: &SaveOptions) -> Result<String, Error> {
    if options.endpoints.contains(',') {
        return Err(Error::Endpoints(options.endpoints.clone()));
    }
    let part = PathBuf::from(format!("{}.part", options.file.display()));
    let at = |path: &Path| {
        let path = path.display().to_string();
        move |source| Error::Io { path, source }
    };
    let runtime = Builder::new_current_thread().enable_all().build().map_err(at(&part))?;
    let (mut file, mut unsynced) = (create_anew(&part).map_err(at(&part))?, 0);
    let take = |blob: &[u8]| {
        unsynced += blob.len();
        let written = file.write_all(blob);
        if unsynced < SYNC_BYTES {
            return written.map_err(at(&part));
        }
        unsynced = 0;
        written.and_then(|()| file.sync_data()).map_err(at(&part))
    };
    let saved = runtime.block_on(fetch(options, take)).and_then(|version| {
        file.sync_all().map_err(at(&part))?;
        check_digest(&part)?;
        fs::rename(&part, &options.file).map_err(at(&options.file))?;
        sync_name(&options.file).map_err(at(&options.file))?;
        Ok(version)
    });
    if saved.is_err()
        && let Err(error) = fs::remove_file(&part)
    {
        tracing::debug!(%error, "cannot remove the partial file");
    }
    let version = saved?;
    let version = if version.is_empty() { version } else { format!("Server version {version}\n") };
    Ok(format!("Snapshot saved at {}\n{version}", options.file.display()))
}

/// Passes every blob to `take`. Returns the version that the server sends.
async fn fetch(
    options: &SaveOptions,
    mut take: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<String, Error> {
    let endpoint = options.endpoints.trim();
    let asks_for_tls = options.tls.asks_for_tls() || !options.insecure_transport;
    if asks_for_tls && endpoint.to_ascii_lowercase().starts_with("http://") {
        warn("the TLS flags have no effect, because the endpoint begins with http://");
    }
    let unreachable = |why: String| Error::Unreachable { endpoint: endpoint.to_owned(), why };
    let target = Target::of_endpoint(endpoint, asks_for_tls);
    let target =
        target.ok_or_else(|| unreachable("it is not a URL with http, https, unix or unixs".to_owned()))?;
    let dialer = Dialer { target: target.clone(), tls: options.tls.load()? };
    // The scheme does not matter, because the dialer decides about TLS.
    let server = Endpoint::from_shared(format!("http://{}", target.authority()));
    let server = server.map_err(|error| unreachable(error.to_string()))?;
    let server = server.http2_keep_alive_interval(PING_INTERVAL).keep_alive_while_idle(true);
    let connected = timeout(CONNECT_TIMEOUT, server.connect_with_connector(dialer)).await;
    let connected = connected.map_err(|elapsed| unreachable(elapsed.to_string()))?;
    let channel = connected.map_err(|error| {
        let why = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
        unreachable(why)
    })?;
    let token = options.user.log_in(&channel).await?;
    let request = with_token(SnapshotRequest {}, token.as_ref());
    let mut blobs = MaintenanceClient::new(channel).snapshot(request).await?.into_inner();
    let mut version = String::new();
    while let Some(answer) = blobs.message().await? {
        take(&answer.blob)?;
        version = answer.version;
    }
    Ok(version)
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
