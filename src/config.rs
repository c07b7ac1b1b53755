//! Turns flags, variables or a file into one validated `Config`, before the start changes anything. Nothing reads the
//! environment later.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

mod auth;
mod auto;
mod backup;
mod build;
mod command_line;
mod commands;
mod corruption;
mod diagnosis;
mod discovery;
mod document;
mod duration;
mod features;
mod file;
pub mod flags;
mod form;
mod help;
mod hint;
mod ids;
mod member;
mod needs;
mod number;
mod password_file;
mod quotas;
mod restore;
mod setting;
mod signing;
mod size;
mod telemetry;
mod tls;
mod url;
mod values;

use crate::base::ids::{ClusterId, MemberId};
pub use auth::{AuthConfig, JwtConfig, TokenConfig};
pub(crate) use auto::{AutoConfig, DRILL_SUFFIX, MOVED_SUFFIX, RESUME_PREFIX};
pub(crate) use backup::{AwsVariables, BackupConfig, BackupLocation};
pub(crate) use build::UNPACED_COMPACTION_BATCH;
use command_line::ParsedCommandLine;
pub(crate) use commands::Tool;
pub use corruption::CorruptionConfig;
pub use discovery::{Discovery, DiscoveryMethod, DiscoveryService};
pub(crate) use duration::{parse as parse_duration, parse_command_time};
pub(crate) use features::{CopyAccess, FeatureConfig};
pub use ids::new_member as new_member_id;
use member::IgnoredList;
pub(crate) use password_file::read as read_password_file;
pub(crate) use restore::{RestoreConfig, RestoreSource};
pub use setting::Setting;
pub use signing::{SIGNING_METHODS, SigningKind, SigningMethod};
pub(crate) use telemetry::{AuditConfig, RotationConfig, TelemetryConfig, TracingConfig};
pub use tls::{AllowedNames, CertificateSource, KeyPair, NamedFile, Protocol, TlsConfig};
pub use url::{BindAddress, Url, UrlError};

/// The configuration of a server.
#[derive(Clone, Debug)]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// Where the raft log is, when it is not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Convert the data directory if it holds data of etcd.
    pub take_over: bool,
    pub member: MemberConfig,
    /// Only for a first start with discovery. The other members are unknown then, and `member` lists this one alone.
    pub discovery: Option<Discovery>,
    pub listen: ListenConfig,
    pub client_tls: TlsConfig,
    pub peer_tls: TlsConfig,
    pub auth: AuthConfig,
    pub raft: RaftConfig,
    pub limits: LimitConfig,
    pub storage: StorageConfig,
    pub auto_compaction: Option<AutoCompaction>,
    pub corruption: CorruptionConfig,
    pub progress_notify_interval: Duration,
    pub warn: WarnConfig,
    /// Also measure how long each RPC takes.
    pub extensive_metrics: bool,
    pub log: LogConfig,
    /// The socket on which systemd waits for the message that the server is ready.
    pub notify_socket: Option<String>,
    /// Logged at the start, for example for flags without effect and unknown variables.
    pub warnings: Vec<String>,
}

/// This member, and the first members of its cluster.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    /// Computed from the configuration. A member that joins gets both ids from the cluster instead.
    pub id: MemberId,
    pub cluster_id: ClusterId,
    /// The first members of the cluster. For a member that joins: some of the present members.
    pub initial: Vec<InitialMember>,
    /// Join a cluster that exists.
    pub joins: bool,
    /// With an empty data directory: replace the member that has the same peer URLs.
    pub rejoins: bool,
    /// A learner asks to be promoted when it is in sync.
    pub promote_when_ready: bool,
    /// `--standby`. A voter ignores it.
    pub(crate) is_standby: bool,
    /// `--avoid-leading`.
    pub(crate) avoids_leading: bool,
    /// Set with `--initial-cluster-state=auto`. Then `initial` need not have this member, and both ids are not used.
    pub(crate) auto: Option<AutoConfig>,
    /// Set if the data directory holds a member already, so that `initial` lacks the others that the flag names.
    pub(crate) ignored_list: Option<IgnoredList>,
    /// `--initial-cluster-token`.
    pub(crate) token: String,
    pub(crate) mixes_with_untested_etcd: bool,
    /// `--unsafe-no-fsync`.
    pub(crate) skips_wal_fsync: bool,
    pub(crate) features: FeatureConfig,
    /// Drop all other members from the cluster. Only for a data directory that already holds a member.
    pub force_new_cluster: bool,
    pub max_learners: usize,
    /// Refuse a change of members that could cost the quorum.
    pub strict_reconfig_check: bool,
    pub advertise_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
}

/// A member that `--initial-cluster` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub id: MemberId,
    pub name: String,
    /// Not parsed: older versions accepted URLs that are refused today.
    pub peer_urls: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct ListenConfig {
    pub client: Vec<Url>,
    /// For the other members.
    pub peer: Vec<Url>,
    /// When there are any, they serve HTTP, and the client URLs serve gRPC only.
    pub client_http: Vec<Url>,
    pub metrics: Vec<Url>,
    pub max_concurrent_streams: u32,
    pub keepalive_interval: Duration,
    pub keepalive_timeout: Duration,
    pub reuse_port: bool,
    /// The web origins that may send HTTP requests, and the hosts that these may name. `*` allows all.
    pub origins: Vec<String>,
    pub hosts: Vec<String>,
    /// Accept calls as JSON over HTTP.
    pub json: bool,
    /// Serve the v2 API.
    pub v2: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct RaftConfig {
    pub heartbeat: Duration,
    pub election_timeout: Duration,
    pub pre_vote: bool,
    /// Do not wait for the whole first election timeout after a start.
    pub skip_first_timeout: bool,
    /// Log entries kept for followers that are behind.
    pub catch_up_entries: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct LimitConfig {
    pub max_txn_ops: usize,
    pub max_request_bytes: usize,
    /// The quota for stored revisions, in bytes; `None` for no quota.
    pub quota_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub struct StorageConfig {
    /// How long changes are gathered before the store writes them.
    pub batch_interval: Duration,
    /// The same, while there are few changes.
    pub small_batch_interval: Duration,
    /// Changes that compaction scans in one slice, and its pause between slices.
    pub compaction_batch: usize,
    pub compaction_pause: Duration,
}

/// The revisions that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    Periodic(Duration),
    Revision(i64),
}

#[derive(Clone, Copy, Debug)]
pub struct WarnConfig {
    /// A batch that takes longer to apply is logged.
    pub apply: Duration,
}

#[derive(Clone, Debug)]
pub struct LogConfig {
    /// debug, info, warn, error, panic or fatal.
    pub level: String,
    pub json: bool,
    /// `default` (stderr), `stderr`, `stdout`, `systemd/journal` or paths.
    pub outputs: Vec<String>,
}

impl ListenConfig {
    /// Checks that clients and members use different addresses. In a cluster, clients are accepted only after the
    /// members have connected.
    ///
    /// # Errors
    /// `Shared`.
    pub fn check_separate_addresses(&self) -> Result<(), UrlError> {
        for client in &self.client {
            for peer in &self.peer {
                if client.bind_address()? == peer.bind_address()? {
                    return Err(UrlError::Shared(client.to_string()));
                }
            }
        }
        Ok(())
    }
}

impl LogConfig {
    /// Whether there is any output other than stderr.
    pub fn has_other_outputs(&self) -> bool {
        self.outputs.iter().any(|output| !matches!(output.as_str(), "default" | "stderr"))
    }
}

impl RaftConfig {
    /// How long a request waits for its outcome: 5 s and two election timeouts, as in etcd.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// The shortest lease in seconds, as in etcd: one and a half election timeouts in whole heartbeats, rounded up.
    pub fn min_lease_ttl(&self) -> i64 {
        let heartbeat = self.heartbeat.as_millis().max(1);
        let millis = self.election_timeout.as_millis() / heartbeat * 3 / 2 * heartbeat;
        i64::try_from(millis.div_ceil(1000)).unwrap_or(i64::MAX)
    }
}

/// The action that the command line asks for.
pub enum Invocation {
    Serve(Box<Config>),
    Print(String),
}

/// Why a configuration is refused, and how to correct it. Nothing has been changed yet.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("'{word}' is not a valid flag; flags begin with --{hint}")]
    NotAFlag { word: String, hint: String },
    #[error("bad flag syntax: {0}")]
    FlagSyntax(String),
    #[error("{0:?} is not UTF-8")]
    NotText(String),
    #[error("flag provided but not defined: --{name} ({hint})")]
    UnknownFlag { name: String, hint: String },
    #[error("flag needs an argument: --{0}")]
    NeedsValue(String),
    #[error("invalid value {value:?} for {}: {what}", setting.with_kind())]
    Value { setting: Setting, value: String, what: String },
    #[error(
        "conflicting environment variable {variable:?} is shadowed by corresponding command-line flag --{flag} \
         (either unset environment variable or disable flag)"
    )]
    Shadowed { variable: String, flag: &'static str },
    #[error("cannot specify both flags: {old} and {new} at the same time, please just use {new}")]
    BothForms { old: Setting, new: String },
    #[error("{setting}={value} is refused: {why}")]
    Refused { setting: Setting, value: String, why: &'static str },
    #[error("cannot use the configuration file {path}: {what}")]
    File { path: String, what: String },
    #[error("{0}")]
    Unreadable(std::io::Error),
    /// An error in the text of a configuration file.
    #[error("{what}")]
    Text { line: Option<u32>, what: String },
    #[error("{advertise} is required when {listen} is set explicitly")]
    AdvertiseMissing { listen: Setting, advertise: Setting },
    #[error("{given} is set without {missing}: TLS requires both")]
    KeyPair { given: Setting, missing: Setting },
    #[error("TLS key/cert ({certificate}, {key}) must be provided for {url}")]
    NoCertificate { url: String, certificate: Setting, key: Setting },
    #[error("{given} is set without {missing}: the discovery service requires both")]
    HalfOfDiscovery { given: Setting, missing: Setting },
    #[error("{one} and {other} cannot be combined: remove one of them")]
    AllowedTwice { one: Setting, other: Setting },
    #[error("{0} must not be empty")]
    Empty(Setting),
    #[error("{setting} must be >0 (set to {value})")]
    NotPositive { setting: Setting, value: String },
    #[error("{0}[{1}ms] should be at least as 5 times as {2}[{3}ms]")]
    ElectionTooShort(Setting, u64, Setting, u64),
    #[error("{0}[{1}ms] is too long, and should be set less than 50000ms")]
    ElectionTooLong(Setting, u64),
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery\" or \"discovery-srv\""
    )]
    SeveralBootstraps,
    #[error(
        "couldn't find local name {name:?} in the initial cluster configuration; add {name}=<its peer URLs> to {cluster}"
    )]
    NameMissing { name: String, cluster: Setting },
    #[error("{cluster} has {missing} but missing from {advertise}={advertised}")]
    NotAdvertised { cluster: Setting, missing: String, advertise: Setting, advertised: String },
    #[error("{advertise} has {missing} but missing from {cluster}={members}")]
    NotInCluster { advertise: Setting, missing: String, cluster: Setting, members: String },
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    #[error("{0}")]
    Url(#[from] UrlError),
}

impl Error {
    /// Adds the file and the line.
    fn in_file(self, path: &str) -> Self {
        let line = match &self {
            Self::Text { line, .. } => *line,
            Self::Value { setting, .. }
            | Self::Refused { setting, .. }
            | Self::BothForms { old: setting, .. }
            | Self::AdvertiseMissing { listen: setting, .. }
            | Self::KeyPair { given: setting, .. }
            | Self::HalfOfDiscovery { given: setting, .. }
            | Self::AllowedTwice { one: setting, .. }
            | Self::Empty(setting)
            | Self::NotPositive { setting, .. }
            | Self::ElectionTooShort(setting, ..)
            | Self::ElectionTooLong(setting, _)
            | Self::NameMissing { cluster: setting, .. }
            | Self::NotAdvertised { cluster: setting, .. }
            | Self::NotInCluster { advertise: setting, .. } => setting.line(),
            _ => None,
        };
        let line_prefix = line.map_or(String::new(), |line| format!("line {line}: "));
        Self::File { path: path.to_owned(), what: format!("{line_prefix}{self}") }
    }
}

/// Turns arguments (without the program's name) and variables into a configuration, or into a text to print.
/// `is_initialised` says whether a data directory already holds a member.
///
/// # Errors
/// See `Error`.
pub fn load(
    args: Vec<OsString>,
    env: &[(OsString, OsString)],
    is_initialised: &dyn Fn(&Path) -> bool,
) -> Result<Invocation, Error> {
    load_with(args, env, is_initialised, &|name| build::default_data_dir(name, is_initialised))
}

/// Like `load`. Without `--data-dir`, `default_directory` chooses the directory for the member's name.
pub(crate) fn load_with(
    args: Vec<OsString>,
    env: &[(OsString, OsString)],
    is_initialised: &dyn Fn(&Path) -> bool,
    default_directory: &dyn Fn(&str) -> PathBuf,
) -> Result<Invocation, Error> {
    let socket = env.iter().find(|(key, _)| key == "NOTIFY_SOCKET");
    let socket = socket.map(|(_, value)| value.to_string_lossy().into_owned());
    let mut config = match command_line::read(args, env)? {
        ParsedCommandLine::Version => return Ok(Invocation::Print(help::version())),
        ParsedCommandLine::Help => return Ok(Invocation::Print(help::text())),
        ParsedCommandLine::Values(values) => build::build(values, socket, is_initialised, default_directory)?,
        ParsedCommandLine::File { path, others_given } => {
            let values = file::read(&path, others_given);
            let config =
                values.and_then(|values| build::build(values, socket, is_initialised, default_directory));
            config.map_err(|error| error.in_file(&path))?
        }
    };
    if let Some(source) = &mut config.member.features.restore.source {
        source.variables = AwsVariables::from_env(env);
    }
    if let Some(backup) = &mut config.member.features.backup {
        backup.variables = AwsVariables::from_env(env);
    }
    Ok(Invocation::Serve(Box::new(config)))
}
