//! Every flag of etcd, and our own: its form, its default, and its effect. docs/flags.md is generated from this table.

mod old;
mod own;

pub use old::FLAGS as OLD;
// The name of 0.1.0.
#[doc(hidden)]
pub use FlagEffect as Use;

use FlagEffect::{Honoured, Ignored, Refused};
use Kind::{Bool, Duration, Signed, Text, Unsigned, Urls};

/// The form of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Text,
    Bool,
    Unsigned,
    Signed,
    /// In Go's form.
    Duration,
    /// Separated by commas.
    Urls,
    /// Any value after `=`, or none.
    Unread,
}

/// The effect of a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlagEffect {
    /// The flag works as described here.
    Honoured(&'static str),
    /// Accepted, with a warning that says why it does nothing.
    Ignored(&'static str),
    /// A value other than the default ends the start, because ignoring the flag would weaken safety.
    Refused(&'static str),
    /// Deprecated: its value goes to the successor, with a warning that names it.
    Replaced(Successor),
}

/// The replacement of a deprecated flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Successor {
    /// A flag that takes the same values.
    Flag(&'static str),
    /// A feature gate that is on or off.
    Gate(&'static str),
    /// A flag with this value, when the deprecated flag is true.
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
    /// Whether these flags are Decklog's own.
    pub fn is_own(&self) -> bool {
        self.name.ends_with("(not in etcd)")
    }
}

/// The flag with this name, also a deprecated one.
pub fn find(name: &str) -> Option<&'static Flag> {
    all().chain(OLD).find(|flag| flag.name == name)
}

/// Every flag of etcd 3.7 and ours, in the order of the help.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.iter().flat_map(|group| group.flags)
}

/// Whether a flag or its variable counts next to `--config-file`. etcd ignores all of them, and setups may rely on that.
/// But no such setup has the flags that only Decklog knows. etcd had `--enable-v2` before 3.6.
pub(super) fn overrides_file(name: &str) -> bool {
    let ours = GROUPS.iter().filter(|group| group.name.ends_with("(not in etcd)"));
    name != "enable-v2" && ours.flat_map(|group| group.flags).any(|flag| flag.name == name)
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

const NO_CALLS: &str = "this server never connects to itself as a client";
const OLD_DISCOVERY: &str =
    "v2 discovery was removed, also from etcd; use --discovery-token and --discovery-endpoints";
const LINK_TIMEOUT: &str = "connections between members always time out after 5 s";

pub const HEALING_GROUP: &str = "Healing (not in etcd)";

/// etcd's groups, then our own. The names of ours end with "(not in etcd)".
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
    Group { name: HEALING_GROUP, flags: own::HEALING },
    Group { name: "Member roles (not in etcd)", flags: own::ROLES },
    Group { name: "Continuous backup (not in etcd)", flags: own::BACKUP },
    Group { name: "Access (not in etcd)", flags: own::ACCESS },
    Group { name: "Audit log (not in etcd)", flags: own::AUDIT },
    Group { name: "Memory (not in etcd)", flags: own::MEMORY },
    Group { name: "Console and usage (not in etcd)", flags: own::INSIGHT },
    Group { name: "Quotas (not in etcd)", flags: own::QUOTAS },
    Group { name: "Moving from etcd (not in etcd)", flags: own::MOVING },
    Group { name: "v2 API (not in etcd)", flags: own::V2 },
];

const MEMBER: &[Flag] = &[
    honoured("name", Text, "default", "Name of this member"),
    honoured("data-dir", Text, "${name}.decklog", "Directory for the data of this member"),
    honoured("wal-dir", Text, "", "Directory for the raft log, if it is not in the data directory"),
    ignored("snapshot-count", Unsigned, "10000", "the store saves changes continuously, without snapshots"),
    honoured("heartbeat-interval", Unsigned, "100", "Time between the leader's heartbeats, in milliseconds"),
    honoured(
        "election-timeout",
        Unsigned,
        "1000",
        "Time without a leader before an election, in milliseconds; at least five heartbeats",
    ),
    honoured("initial-election-tick-advance", Bool, "true", "Shorten the wait for the first election"),
    honoured("listen-peer-urls", Urls, "http://localhost:2380", "URLs to listen on for other members"),
    honoured("listen-client-urls", Urls, "http://localhost:2379", "URLs to listen on for clients"),
    honoured(
        "listen-client-http-urls",
        Urls,
        "",
        "URLs to listen on for HTTP only; --listen-client-urls then serves only gRPC",
    ),
    ignored("max-snapshots", Unsigned, "5", "there are no snapshot files"),
    ignored("max-wals", Unsigned, "5", "old files of the log are deleted automatically"),
    ignored("memory-mlock", Bool, "false", "Decklog never locks its memory"),
    honoured(
        "quota-backend-bytes",
        Signed,
        "0",
        "Maximum size of the data and its history in bytes; 0 is 2 GiB, a negative number is no limit",
    ),
    ignored("backend-bbolt-freelist-type", Text, "map", "Decklog does not use bbolt"),
    honoured(
        "backend-batch-interval",
        Duration,
        "0s",
        "Time for which the store collects changes before it writes them; 0 is 100ms, or 1s for few changes",
    ),
    ignored("backend-batch-limit", Unsigned, "0", "batches are limited by their size in bytes"),
    honoured("max-txn-ops", Unsigned, "128", "Maximum number of operations in a transaction"),
    honoured("max-request-bytes", Unsigned, "1572864", "Maximum size of a request in bytes"),
    honoured(
        "max-concurrent-streams",
        Unsigned,
        "4294967295",
        "Maximum number of open streams in a client connection; 0 is no limit",
    ),
    ignored("grpc-keepalive-min-time", Duration, "5s", "clients may send pings at any rate"),
    honoured("grpc-keepalive-interval", Duration, "2h", "Idle time before the server pings a client"),
    honoured("grpc-keepalive-timeout", Duration, "20s", "Time limit for the answer to such a ping"),
    honoured("socket-reuse-port", Bool, "false", "Let several processes listen on the same port"),
    honoured("socket-reuse-address", Bool, "false", "Reuse a port right after a restart; always on"),
    honoured("enable-grpc-gateway", Bool, "true", "Serve the API also as JSON over HTTP"),
    ignored("raft-read-timeout", Duration, "5s", LINK_TIMEOUT),
    ignored("raft-write-timeout", Duration, "5s", LINK_TIMEOUT),
    honoured(
        "feature-gates",
        Text,
        "",
        "InitialCorruptCheck=true compares the data at a start; CompactHashCheck=false omits that after compactions",
    ),
];

const CLUSTERING: &[Flag] = &[
    honoured(
        "initial-advertise-peer-urls",
        Urls,
        "http://localhost:2380",
        "URLs of this member for other members",
    ),
    honoured(
        "initial-cluster",
        Text,
        "default=http://localhost:2380",
        "Names and peer URLs of the first members, as name=url, separated by commas",
    ),
    honoured(
        "initial-cluster-state",
        Text,
        "new",
        "new: start a cluster; existing: join a cluster that this member was added to; auto: found, join or rejoin, as needed",
    ),
    honoured("initial-cluster-token", Text, "etcd-cluster", "Distinguishes clusters that have the same URLs"),
    honoured("advertise-client-urls", Urls, "http://localhost:2379", "URLs of this member for clients"),
    refused("discovery", Text, "", OLD_DISCOVERY),
    honoured("discovery-token", Text, "", "Token of the new cluster at the discovery service"),
    honoured("discovery-endpoints", Text, "", "URLs of the discovery service, which is any running cluster"),
    honoured("discovery-dial-timeout", Duration, "2s", "Time limit to connect to the discovery service"),
    honoured("discovery-request-timeout", Duration, "5s", "Time limit for answers of the discovery service"),
    honoured("discovery-keepalive-time", Duration, "2s", "Idle time before a ping to the discovery service"),
    honoured("discovery-keepalive-timeout", Duration, "6s", "Time limit for the answer to such a ping"),
    honoured("discovery-insecure-transport", Bool, "true", "Use no TLS if the service's URL has no scheme"),
    honoured("discovery-insecure-skip-tls-verify", Bool, "false", "Do not verify the service's certificate"),
    honoured("discovery-cert", Text, "", "Client certificate for the discovery service"),
    honoured("discovery-key", Text, "", "Private key of --discovery-cert"),
    honoured("discovery-cacert", Text, "", "CAs that sign the certificate of the discovery service"),
    honoured("discovery-user", Text, "", "User at the discovery service, as name or name:password"),
    honoured("discovery-password", Text, "", "Password of --discovery-user"),
    ignored("discovery-fallback", Text, "exit", "v2 discovery was removed"),
    ignored("discovery-proxy", Text, "", "v2 discovery was removed"),
    honoured("discovery-srv", Text, "", "Domain whose SRV records list the first members"),
    honoured("discovery-srv-name", Text, "", "Suffix of the service name in these SRV records"),
    honoured("strict-reconfig-check", Bool, "true", "Refuse membership changes that could cost the quorum"),
    honoured("pre-vote", Bool, "true", "Start an election only if a majority would vote for this member"),
    honoured(
        "auto-compaction-retention",
        Text,
        "0",
        "History to keep: a time such as 10h, or a number of hours or revisions; 0 turns automatic compaction off",
    ),
    honoured("auto-compaction-mode", Text, "periodic", "periodic: keep a time; revision: keep revisions"),
    ignored("v2-deprecation", Text, "write-only", "there is no v2 store"),
];

const SECURITY: &[Flag] = &[
    honoured("cert-file", Text, "", "Certificate of this server for clients"),
    honoured("key-file", Text, "", "Private key of --cert-file"),
    honoured("client-cert-auth", Bool, "false", "Require a certificate of a trusted CA from clients"),
    ignored("client-cert-file", Text, "", NO_CALLS),
    ignored("client-key-file", Text, "", NO_CALLS),
    honoured("client-crl-file", Text, "", "Revocation list for the certificates of clients"),
    honoured(
        "client-cert-allowed-hostname",
        Text,
        "",
        "Allowed hosts or addresses in the certificates of clients, separated by commas",
    ),
    honoured("trusted-ca-file", Text, "", "CAs for client certificates, which are then required"),
    honoured("auto-tls", Bool, "false", "Use a self-signed certificate if --cert-file is not set"),
    honoured("peer-cert-file", Text, "", "Certificate of this member for other members"),
    honoured("peer-key-file", Text, "", "Private key of --peer-cert-file"),
    honoured("peer-client-cert-auth", Bool, "false", "Require a certificate of a trusted CA from members"),
    honoured(
        "peer-client-cert-file",
        Text,
        "",
        "Certificate for connections to other members, if it is not that of --peer-cert-file",
    ),
    honoured("peer-client-key-file", Text, "", "Private key of --peer-client-cert-file"),
    honoured("peer-trusted-ca-file", Text, "", "CAs for certificates of members, which are then required"),
    honoured("peer-cert-allowed-cn", Text, "", "Allowed Common Names of members, separated by commas"),
    honoured(
        "peer-cert-allowed-hostname",
        Text,
        "",
        "Allowed hosts or addresses in the certificates of members, separated by commas",
    ),
    honoured("peer-auto-tls", Bool, "false", "Use a self-signed certificate if --peer-cert-file is not set"),
    honoured("self-signed-cert-validity", Unsigned, "1", "Validity of self-signed certificates in years"),
    honoured("peer-crl-file", Text, "", "Revocation list for the certificates of members"),
    honoured("cipher-suites", Text, "", "Cipher suites of TLS 1.2, separated by commas; all when empty"),
    honoured("cors", Text, "*", "Origins of web pages that may use the HTTP API, separated by commas"),
    honoured("host-whitelist", Text, "*", "Allowed hosts in HTTP requests without TLS, separated by commas"),
    honoured("tls-min-version", Text, "TLS1.2", "Lowest version of TLS: TLS1.2 or TLS1.3"),
    honoured("tls-max-version", Text, "", "Highest version of TLS; TLS1.3 when empty"),
];

const AUTH: &[Flag] = &[
    honoured(
        "auth-token",
        Text,
        "simple",
        "Type of user tokens: simple, or jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=5m",
    ),
    honoured("bcrypt-cost", Unsigned, "10", "Cost of a password check, 4 to 31; each step doubles the time"),
    honoured("auth-token-ttl", Unsigned, "300", "Time until an unused simple token expires, in seconds"),
];

const MONITORING: &[Flag] = &[
    ignored("enable-pprof", Bool, "false", "pprof is for Go programs; use perf instead"),
    honoured("metrics", Text, "basic", "Detail of metrics: basic, or extensive with RPC durations"),
    honoured("listen-metrics-urls", Urls, "", "Additional URLs for metrics and health checks"),
];

const LOGGING: &[Flag] = &[
    ignored("logger", Text, "zap", "Decklog has only one logger"),
    honoured(
        "log-outputs",
        Text,
        "default",
        "Outputs of the log, separated by commas: stderr, stdout, systemd/journal or file names",
    ),
    honoured(
        "log-level",
        Text,
        "info",
        "Lowest level to log: debug, info, warn, error, panic or fatal. Above warn, settings without an effect are not reported",
    ),
    honoured("log-format", Text, "json", "Format of log lines: json or console"),
    honoured("enable-log-rotation", Bool, "false", "Rotate the files of --log-outputs and --audit-log"),
    honoured(
        "log-rotation-config-json",
        Text,
        "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}",
        "Size of a file in MiB; days and number of old files to keep, 0 is all; local time in their names; gzip",
    ),
    honoured(
        "warning-unary-request-duration",
        Duration,
        "300ms",
        "Duration above which a slow request is logged; 0 is 300ms",
    ),
];

const DISTRIBUTED_TRACING: &[Flag] = &[
    honoured(
        "enable-distributed-tracing",
        Bool,
        "false",
        "Send traces of calls to an OpenTelemetry collector",
    ),
    honoured(
        "distributed-tracing-address",
        Text,
        "localhost:4317",
        "Host and port of the collector, which takes OTLP over gRPC without TLS",
    ),
    honoured("distributed-tracing-service-name", Text, "etcd", "Name of the service in traces"),
    honoured("distributed-tracing-instance-id", Text, "", "Name of this member in traces"),
    honoured(
        "distributed-tracing-sampling-rate",
        Unsigned,
        "0",
        "Traced calls per million; a client that sends a trace context decides by itself",
    ),
];

const FEATURES: &[Flag] = &[
    honoured(
        "corrupt-check-time",
        Duration,
        "0s",
        "Time between comparisons of all members' data; 0 is never",
    ),
    honoured(
        "compact-hash-check-time",
        Duration,
        "1m",
        "Time between checks for a new compaction, whose hashes the members compare",
    ),
    honoured(
        "compaction-batch-limit",
        Unsigned,
        "1000",
        "Revisions per step of a compaction; 0 is 1000. If this and the pause have their defaults, compactions pace themselves",
    ),
    honoured(
        "peer-skip-client-san-verification",
        Bool,
        "false",
        "Accept members whose certificate does not contain the address that they connect from",
    ),
    honoured(
        "watch-progress-notify-interval",
        Duration,
        "10m",
        "Time between progress notifications to an idle watcher; 0 is 10m",
    ),
    honoured("warning-apply-duration", Duration, "100ms", "Duration above which a slow apply is logged"),
    ignored(
        "bootstrap-defrag-threshold-megabytes",
        Unsigned,
        "0",
        "the store is defragmented only on request",
    ),
    honoured("max-learners", Unsigned, "1", "Maximum number of learners; give all members the same value"),
    honoured("compaction-sleep-interval", Duration, "10ms", "Pause between two steps of a compaction"),
    ignored("downgrade-check-time", Duration, "5s", "a downgrade changes no data, so nothing is checked"),
    honoured("snapshot-catchup-entries", Unsigned, "5000", "Log entries kept for followers that are behind"),
];

const UNSAFE_FEATURE: &[Flag] = &[
    honoured(
        "force-new-cluster",
        Bool,
        "false",
        "Remove all other members and continue alone with this member's data, if the quorum is lost for good",
    ),
    // envtest passes this flag only if the help lists it.
    honoured(
        "unsafe-no-fsync",
        Bool,
        "false",
        "Confirm writes without a flush; a power cut can then destroy the data",
    ),
];
