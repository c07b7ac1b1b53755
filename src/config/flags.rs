//! The table of all etcd and Decklog flags, with each flag's value type, default and effect. docs/flags.md is generated
//! from this table.

mod old;
mod own;

pub use old::FLAGS as OLD;

use FlagEffect::{Honoured, Ignored, Refused};
use Kind::{Bool, Duration, Signed, Text, Unsigned, Urls};

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    Bool,
    Unsigned,
    Signed,
    /// A duration in Go's format, such as `1h30m`.
    Duration,
    /// A comma-separated list of URLs.
    Urls,
    /// A value that is never read. The flag may have any value after `=`, or none.
    Unread,
}

/// The effect of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagEffect {
    /// The flag is implemented. The string is its help text.
    Honoured(&'static str),
    /// The flag is accepted, but has no effect. A non-default value causes a warning, in which the string explains why
    /// the flag is ignored.
    Ignored(&'static str),
    /// A non-default value prevents startup, because ignoring the flag would weaken safety.
    Refused(&'static str),
    /// The flag is deprecated. Its value is passed to the flag or feature gate that replaces it, with a warning that
    /// names the replacement.
    Replaced(Successor),
}

/// The replacement of a deprecated flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Successor {
    /// A flag that replaces the deprecated flag, and takes the same values.
    Flag(&'static str),
    /// A feature gate that replaces the deprecated flag, and takes its boolean value.
    Gate(&'static str),
    /// A flag, and the value that it is set to when the deprecated flag is true.
    Value(&'static str, &'static str),
}

#[derive(Clone, Copy, Debug)]
pub struct Flag {
    pub name: &'static str,
    pub kind: Kind,
    pub default: &'static str,
    pub action: FlagEffect,
}

/// Flags that belong together in the help.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    pub name: &'static str,
    pub flags: &'static [Flag],
}

impl Group {
    /// Checks whether the group's flags are specific to Decklog.
    pub fn is_own(&self) -> bool {
        self.name.ends_with("(not in etcd)")
    }
}

/// Returns the flag with this name, which may be a deprecated flag.
pub fn find(name: &str) -> Option<&'static Flag> {
    all().chain(OLD).find(|flag| flag.name == name)
}

/// Returns all flags of etcd 3.7 and of Decklog, in the order of the help.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|group| group.flags)
}

/// Checks whether a flag or its environment variable takes effect together with `--config-file`. etcd ignores all flags
/// in that case, and existing setups may rely on it. Only Decklog-specific flags override the file, since no etcd setup
/// has them. `--enable-v2` does not, because etcd had that flag before 3.6.
pub(super) fn overrides_file(name: &str) -> bool {
    let decklog_groups = GROUPS.iter().filter(|group| group.name.ends_with("(not in etcd)"));
    name != "enable-v2" && decklog_groups.flat_map(|group| group.flags).any(|flag| flag.name == name)
}

const fn honoured(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag { name, kind, default, action: Honoured(help) }
}

const fn ignored(name: &'static str, kind: Kind, default: &'static str, why: &'static str) -> Flag {
    Flag { name, kind, default, action: Ignored(why) }
}

const fn refused(name: &'static str, kind: Kind, default: &'static str, why: &'static str) -> Flag {
    Flag { name, kind, default, action: Refused(why) }
}

const NO_SELF_CONNECTION: &str = "this server never connects to itself as a client";
const OLD_DISCOVERY: &str =
    "v2 discovery was removed from etcd; use --discovery-token and --discovery-endpoints";
const LINK_TIMEOUT: &str = "peer connections always time out after 5 s";

pub const HEALING_GROUP: &str = "Automatic recovery (not in etcd)";

/// etcd's flag groups, followed by Decklog's. The names of Decklog's groups must end with "(not in etcd)".
pub const GROUPS: &[Group] = &[
    Group { name: "Member", flags: MEMBER },
    Group { name: "Clustering", flags: CLUSTERING },
    Group { name: "Security", flags: SECURITY },
    Group { name: "Auth", flags: AUTH },
    Group { name: "Profiling and Monitoring", flags: MONITORING },
    Group { name: "Logging", flags: LOGGING },
    Group { name: "Distributed tracing", flags: DISTRIBUTED_TRACING },
    Group { name: "Features", flags: FEATURES },
    Group { name: "Unsafe feature", flags: UNSAFE_FEATURE },
    Group { name: HEALING_GROUP, flags: own::RECOVERY },
    Group { name: "Member roles (not in etcd)", flags: own::ROLES },
    Group { name: "Continuous backup (not in etcd)", flags: own::BACKUP },
    Group { name: "Access control (not in etcd)", flags: own::ACCESS },
    Group { name: "Audit log (not in etcd)", flags: own::AUDIT },
    Group { name: "Memory (not in etcd)", flags: own::MEMORY },
    Group { name: "Console and usage (not in etcd)", flags: own::CONSOLE_AND_USAGE },
    Group { name: "Quotas (not in etcd)", flags: own::QUOTAS },
    Group { name: "Migration (not in etcd)", flags: own::MIGRATION },
    Group { name: "v2 API (not in etcd)", flags: own::V2 },
];

const MEMBER: &[Flag] = &[
    honoured("name", Text, "default", "Name of this member"),
    honoured("data-dir", Text, "${name}.decklog", "Path to the data directory"),
    honoured("wal-dir", Text, "", "Path to a dedicated WAL directory"),
    ignored(
        "snapshot-count",
        Unsigned,
        "10000",
        "the store persists changes continuously, without snapshots",
    ),
    honoured("heartbeat-interval", Unsigned, "100", "Leader heartbeat interval in milliseconds"),
    honoured(
        "election-timeout",
        Unsigned,
        "1000",
        "Election timeout in milliseconds; at least five heartbeat intervals",
    ),
    honoured("initial-election-tick-advance", Bool, "true", "Shorten the wait for the first election"),
    honoured("listen-peer-urls", Urls, "http://localhost:2380", "URLs to listen on for peer traffic"),
    honoured("listen-client-urls", Urls, "http://localhost:2379", "URLs to listen on for client traffic"),
    honoured(
        "listen-client-http-urls",
        Urls,
        "",
        "URLs to listen on for HTTP only; --listen-client-urls then serves only gRPC",
    ),
    ignored("max-snapshots", Unsigned, "5", "there are no snapshot files"),
    ignored("max-wals", Unsigned, "5", "old WAL files are deleted automatically"),
    ignored("memory-mlock", Bool, "false", "Decklog never locks its memory"),
    honoured(
        "quota-backend-bytes",
        Signed,
        "0",
        "Storage quota in bytes, including history; 0 means 2 GiB, and a negative value disables it",
    ),
    ignored("backend-bbolt-freelist-type", Text, "map", "Decklog does not use bbolt"),
    honoured(
        "backend-batch-interval",
        Duration,
        "0s",
        "How long the store batches changes before writing them; 0 means 100ms, or 1s under light load",
    ),
    ignored("backend-batch-limit", Unsigned, "0", "batches are limited by their size in bytes"),
    honoured("max-txn-ops", Unsigned, "128", "Maximum number of operations in a transaction"),
    honoured("max-request-bytes", Unsigned, "1572864", "Maximum request size in bytes"),
    honoured(
        "max-concurrent-streams",
        Unsigned,
        "4294967295",
        "Maximum concurrent streams per client connection; 0 means unlimited",
    ),
    ignored("grpc-keepalive-min-time", Duration, "5s", "clients may send pings at any rate"),
    honoured("grpc-keepalive-interval", Duration, "2h", "Idle time before the server pings a client"),
    honoured("grpc-keepalive-timeout", Duration, "20s", "Timeout for a keepalive ping response"),
    honoured(
        "socket-reuse-port",
        Bool,
        "false",
        "Set SO_REUSEPORT, so that multiple processes can share a port",
    ),
    honoured(
        "socket-reuse-address",
        Bool,
        "false",
        "Set SO_REUSEADDR, to rebind immediately after a restart; always enabled",
    ),
    honoured("enable-grpc-gateway", Bool, "true", "Also serve the API as JSON over HTTP"),
    ignored("raft-read-timeout", Duration, "5s", LINK_TIMEOUT),
    ignored("raft-write-timeout", Duration, "5s", LINK_TIMEOUT),
    honoured(
        "feature-gates",
        Text,
        "",
        "InitialCorruptCheck=true checks for corruption at startup; CompactHashCheck=false disables the check \
         after compactions",
    ),
];

const CLUSTERING: &[Flag] = &[
    honoured(
        "initial-advertise-peer-urls",
        Urls,
        "http://localhost:2380",
        "Peer URLs to advertise to other members",
    ),
    honoured(
        "initial-cluster",
        Text,
        "default=http://localhost:2380",
        "Initial members, as comma-separated name=peer-url pairs",
    ),
    honoured(
        "initial-cluster-state",
        Text,
        "new",
        "new: bootstrap a cluster; existing: join a cluster that this member was added to; auto: bootstrap, \
         join or rejoin as needed",
    ),
    honoured(
        "initial-cluster-token",
        Text,
        "etcd-cluster",
        "Token that distinguishes clusters with identical URLs",
    ),
    honoured("advertise-client-urls", Urls, "http://localhost:2379", "URLs to advertise to clients"),
    refused("discovery", Text, "", OLD_DISCOVERY),
    honoured("discovery-token", Text, "", "Discovery token of the cluster to bootstrap"),
    honoured(
        "discovery-endpoints",
        Text,
        "",
        "Endpoints of the discovery service, which can be any running cluster",
    ),
    honoured("discovery-dial-timeout", Duration, "2s", "Dial timeout for the discovery service"),
    honoured("discovery-request-timeout", Duration, "5s", "Timeout for discovery requests"),
    honoured("discovery-keepalive-time", Duration, "2s", "Idle time before pinging the discovery service"),
    honoured("discovery-keepalive-timeout", Duration, "6s", "Timeout for a discovery ping response"),
    honoured(
        "discovery-insecure-transport",
        Bool,
        "true",
        "Disable TLS for discovery endpoints without a scheme or TLS flags",
    ),
    honoured(
        "discovery-insecure-skip-tls-verify",
        Bool,
        "false",
        "Skip verification of the discovery service's certificate",
    ),
    honoured("discovery-cert", Text, "", "Client certificate for the discovery service"),
    honoured("discovery-key", Text, "", "Private key for --discovery-cert"),
    honoured("discovery-cacert", Text, "", "CA bundle for verifying the discovery service"),
    honoured("discovery-user", Text, "", "Discovery service user, as name or name:password"),
    honoured("discovery-password", Text, "", "Password for --discovery-user"),
    ignored("discovery-fallback", Text, "exit", "v2 discovery was removed"),
    ignored("discovery-proxy", Text, "", "v2 discovery was removed"),
    honoured("discovery-srv", Text, "", "DNS domain whose SRV records list the initial members"),
    honoured("discovery-srv-name", Text, "", "Suffix for the SRV service name"),
    honoured("strict-reconfig-check", Bool, "true", "Reject membership changes that could cause quorum loss"),
    honoured("pre-vote", Bool, "true", "Start an election only if a majority would vote for this member"),
    honoured(
        "auto-compaction-retention",
        Text,
        "0",
        "History to retain: a duration such as 10h, or a number of hours or revisions; 0 disables automatic \
         compaction",
    ),
    honoured(
        "auto-compaction-mode",
        Text,
        "periodic",
        "periodic: retain by duration; revision: retain by revision count",
    ),
    ignored("v2-deprecation", Text, "write-only", "there is no v2 store"),
];

const SECURITY: &[Flag] = &[
    honoured("cert-file", Text, "", "TLS server certificate for client connections"),
    honoured("key-file", Text, "", "Private key for --cert-file"),
    honoured("client-cert-auth", Bool, "false", "Require client certificates signed by a trusted CA (mTLS)"),
    ignored("client-cert-file", Text, "", NO_SELF_CONNECTION),
    ignored("client-key-file", Text, "", NO_SELF_CONNECTION),
    honoured("client-crl-file", Text, "", "Client certificate revocation list"),
    honoured(
        "client-cert-allowed-hostname",
        Text,
        "",
        "Comma-separated hostnames or addresses allowed in client certificates",
    ),
    honoured(
        "trusted-ca-file",
        Text,
        "",
        "CA bundle for verifying clients; makes client certificates mandatory",
    ),
    honoured("auto-tls", Bool, "false", "Use a self-signed certificate if --cert-file is not set"),
    honoured("peer-cert-file", Text, "", "TLS certificate for peer connections"),
    honoured("peer-key-file", Text, "", "Private key for --peer-cert-file"),
    honoured(
        "peer-client-cert-auth",
        Bool,
        "false",
        "Require peer certificates signed by a trusted CA (mTLS)",
    ),
    honoured(
        "peer-client-cert-file",
        Text,
        "",
        "Certificate for outgoing peer connections; defaults to --peer-cert-file",
    ),
    honoured("peer-client-key-file", Text, "", "Private key for --peer-client-cert-file"),
    honoured(
        "peer-trusted-ca-file",
        Text,
        "",
        "CA bundle for verifying peers; makes peer certificates mandatory",
    ),
    honoured("peer-cert-allowed-cn", Text, "", "Comma-separated Common Names allowed in peer certificates"),
    honoured(
        "peer-cert-allowed-hostname",
        Text,
        "",
        "Comma-separated hostnames or addresses allowed in peer certificates",
    ),
    honoured("peer-auto-tls", Bool, "false", "Use a self-signed certificate if --peer-cert-file is not set"),
    honoured("self-signed-cert-validity", Unsigned, "1", "Validity of self-signed certificates in years"),
    honoured("peer-crl-file", Text, "", "Peer certificate revocation list"),
    honoured("cipher-suites", Text, "", "Comma-separated TLS 1.2 cipher suites; empty enables all"),
    honoured("cors", Text, "", "Comma-separated origins of other sites allowed to use the HTTP API, or *"),
    honoured("host-whitelist", Text, "", "Comma-separated hostnames allowed in HTTP requests without TLS"),
    honoured("tls-min-version", Text, "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3"),
    honoured("tls-max-version", Text, "", "Maximum TLS version; empty means TLS1.3"),
];

const AUTH: &[Flag] = &[
    honoured(
        "auth-token",
        Text,
        "simple",
        "Authentication token type: simple, or jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=5m",
    ),
    honoured(
        "bcrypt-cost",
        Unsigned,
        "10",
        "Password hashing cost, 4 to 31; each increment doubles the time",
    ),
    honoured("auth-token-ttl", Unsigned, "300", "Idle lifetime of simple tokens in seconds"),
];

const MONITORING: &[Flag] = &[
    ignored("enable-pprof", Bool, "false", "pprof is for Go programs; use perf instead"),
    honoured("metrics", Text, "basic", "Level of detail: basic, or extensive to include RPC latency"),
    honoured("listen-metrics-urls", Urls, "", "Additional URLs for metrics and health checks"),
];

const LOGGING: &[Flag] = &[
    ignored("logger", Text, "zap", "Decklog has only one logger"),
    honoured(
        "log-outputs",
        Text,
        "default",
        "Comma-separated log outputs: stderr, stdout, systemd/journal or file paths",
    ),
    honoured(
        "log-level",
        Text,
        "info",
        "Minimum log level: debug, info, warn, error, panic or fatal. Above warn, ignored settings are not \
         reported",
    ),
    honoured("log-format", Text, "json", "Log format: json or console"),
    honoured("enable-log-rotation", Bool, "false", "Rotate the --log-outputs and --audit-log files"),
    honoured(
        "log-rotation-config-json",
        Text,
        "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}",
        "Maximum file size (MiB), age (days) and count of rotated files (0 keeps all); local time in \
         filenames; gzip compression",
    ),
    honoured(
        "warning-unary-request-duration",
        Duration,
        "300ms",
        "Threshold for logging slow requests; 0 means 300ms",
    ),
];

const DISTRIBUTED_TRACING: &[Flag] = &[
    honoured(
        "enable-distributed-tracing",
        Bool,
        "false",
        "Send request traces to an OpenTelemetry collector",
    ),
    honoured(
        "distributed-tracing-address",
        Text,
        "localhost:4317",
        "Collector host and port (OTLP over gRPC, without TLS)",
    ),
    honoured("distributed-tracing-service-name", Text, "etcd", "Service name in traces"),
    honoured("distributed-tracing-instance-id", Text, "", "This member's instance ID in traces"),
    honoured(
        "distributed-tracing-sampling-rate",
        Unsigned,
        "0",
        "Requests sampled per million; a client's trace context takes precedence",
    ),
];

const FEATURES: &[Flag] = &[
    honoured(
        "corrupt-check-time",
        Duration,
        "0s",
        "Interval between cluster-wide corruption checks; 0 disables them",
    ),
    honoured(
        "compact-hash-check-time",
        Duration,
        "1m",
        "Interval between hash checks of new compactions across members",
    ),
    honoured(
        "compaction-batch-limit",
        Unsigned,
        "1000",
        "Revisions per compaction batch; 0 means 1000. If this and --compaction-sleep-interval are at their \
         defaults, pacing is automatic",
    ),
    honoured(
        "peer-skip-client-san-verification",
        Bool,
        "false",
        "Skip checking a peer's source address against its certificate's SANs",
    ),
    honoured(
        "watch-progress-notify-interval",
        Duration,
        "10m",
        "Interval between progress notifications to idle watchers; 0 means 10m",
    ),
    honoured("warning-apply-duration", Duration, "100ms", "Threshold for logging slow applies"),
    ignored(
        "bootstrap-defrag-threshold-megabytes",
        Unsigned,
        "0",
        "the store is defragmented only on request",
    ),
    honoured("max-learners", Unsigned, "1", "Maximum number of learners; use the same value on all members"),
    honoured("compaction-sleep-interval", Duration, "10ms", "Pause between compaction batches"),
    ignored("downgrade-check-time", Duration, "5s", "a downgrade changes no data, so nothing is checked"),
    honoured("snapshot-catchup-entries", Unsigned, "5000", "Raft entries retained for lagging followers"),
];

const UNSAFE_FEATURE: &[Flag] = &[
    honoured(
        "force-new-cluster",
        Bool,
        "false",
        "Force a single-member cluster from this member's data, removing all other members; only for \
         permanent quorum loss",
    ),
    // Kubernetes' envtest passes `--unsafe-no-fsync` only if the help lists it.
    honoured(
        "unsafe-no-fsync",
        Bool,
        "false",
        "Acknowledge writes without fsync; a power failure can destroy the data",
    ),
];
