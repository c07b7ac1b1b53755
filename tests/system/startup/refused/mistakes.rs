//! Mistakes in flags and variables, with the errors of etcd and Decklog.

pub struct Mistake {
    pub args: &'static [&'static str],
    pub variables: &'static [(&'static str, &'static str)],
    pub refusal: Refusal,
}

/// The error messages that etcd and Decklog print for a mistake.
pub enum Refusal {
    /// etcd and Decklog print this same message.
    Same(&'static str),
    /// etcd's message, followed by Decklog's, which adds the remedy and writes flags with two dashes.
    Extended(&'static str, &'static str),
    /// Decklog deliberately refuses the configuration with this message. etcd starts, or fails later.
    OnlyDecklog(&'static str),
}
use Refusal::{Extended, OnlyDecklog, Same};

const fn args(args: &'static [&'static str], refusal: Refusal) -> Mistake {
    Mistake { args, variables: &[], refusal }
}

const fn variables(
    variables: &'static [(&'static str, &'static str)],
    args: &'static [&'static str],
    refusal: Refusal,
) -> Mistake {
    Mistake { args, variables, refusal }
}

const CLIENT: &str = "--listen-client-urls=http://127.0.0.1:1";
const ADVERTISE: &str = "--advertise-client-urls=http://127.0.0.1:1";

pub const MALFORMED_FLAGS: &[Mistake] = &[
    args(
        &["--no-such-flag"],
        Extended(
            "flag provided but not defined: -no-such-flag",
            "flag provided but not defined: --no-such-flag (--help lists all flags)",
        ),
    ),
    args(
        &["--listen-client-url=http://127.0.0.1:1"],
        Extended(
            "flag provided but not defined: -listen-client-url",
            "flag provided but not defined: --listen-client-url (did you mean --listen-client-urls?)",
        ),
    ),
    args(
        &["--data_dir=x"],
        Extended(
            "flag provided but not defined: -data_dir",
            "flag provided but not defined: --data_dir (did you mean --data-dir?)",
        ),
    ),
    args(&["---name=x"], Same("bad flag syntax: ---name=x")),
    args(
        &["--pre-vote", "true"],
        Extended(
            "'true' is not a valid flag",
            "'true' is not a valid flag; flags begin with --; use --pre-vote=true",
        ),
    ),
    args(
        &["word"],
        Extended(
            "'word' is not a valid flag",
            "'word' is not a valid flag; flags begin with --, and decklog help lists the commands",
        ),
    ),
    args(
        &["--name=one", "word"],
        Extended(
            "'word' is not a valid flag",
            "'word' is not a valid flag; flags begin with --, and decklog help lists the commands",
        ),
    ),
    args(&["--name"], Extended("flag needs an argument: -name", "flag needs an argument: --name")),
    args(
        &["--grpc-keepalive-interval=abc"],
        Extended(
            "invalid value \"abc\" for flag -grpc-keepalive-interval: parse error",
            "invalid value \"abc\" for flag --grpc-keepalive-interval: it must be a duration with a unit, such as \
             10s or 1h30m",
        ),
    ),
    args(
        &["--watch-progress-notify-interval", "5"],
        OnlyDecklog(
            "invalid value \"5\" for flag --watch-progress-notify-interval: it must be a duration with a unit, such as 10s \
             or 1h30m",
        ),
    ),
    args(
        &["--max-txn-ops=-1"],
        Extended(
            "invalid value \"-1\" for flag -max-txn-ops: parse error",
            "invalid value \"-1\" for flag --max-txn-ops: it must not be negative",
        ),
    ),
    args(
        &["--quota-backend-bytes=2GB"],
        Extended(
            "invalid value \"2GB\" for flag -quota-backend-bytes: parse error",
            "invalid value \"2GB\" for flag --quota-backend-bytes: it must be a whole number of bytes; 2GB is \
             2000000000",
        ),
    ),
    args(
        &["--heartbeat-interval=0200"],
        OnlyDecklog(
            "invalid value \"0200\" for flag --heartbeat-interval: etcd reads the leading 0 as octal, which \
             is 128: write 128 or 200",
        ),
    ),
    args(
        &["--pre-vote=maybe"],
        Extended(
            "invalid boolean value \"maybe\" for -pre-vote: parse error",
            "invalid value \"maybe\" for flag --pre-vote: it must be true or false",
        ),
    ),
    args(
        &["--initial-cluster-state=old"],
        Extended(
            "invalid value \"old\" for flag -initial-cluster-state: invalid value",
            "invalid value \"old\" for flag --initial-cluster-state: it must be one of new, existing, auto",
        ),
    ),
    args(
        &["--log-level=loud"],
        Extended(
            "unrecognized level: \"loud\"",
            "invalid value \"loud\" for flag --log-level: it must be one of debug, info, warn, error, dpanic, panic, \
             fatal",
        ),
    ),
    args(
        &["--log-format=xml"],
        OnlyDecklog("invalid value \"xml\" for flag --log-format: it must be one of json, console"),
    ),
    args(
        &["--log-outputs=/no/such/folder/log"],
        Extended(
            "open /no/such/folder/log: no such file or directory",
            "cannot open the log file /no/such/folder/log in --log-outputs: No such file or directory (os error 2)",
        ),
    ),
    args(
        &["--metrics=all"],
        OnlyDecklog("invalid value \"all\" for flag --metrics: it must be one of basic, extensive"),
    ),
];

pub const INVALID_URLS: &[Mistake] = &[
    args(&[CLIENT], Same("--advertise-client-urls is required when --listen-client-urls is set explicitly")),
    args(
        &["--listen-client-urls=http://example.com:2379", ADVERTISE],
        Extended(
            "expected IP in URL for binding (http://example.com:2379)",
            "invalid value \"http://example.com:2379\" for flag --listen-client-urls: \"http://example.com:2379\": \
             expected IP in URL for binding",
        ),
    ),
    args(
        &["--listen-peer-urls=http://example.com:2380"],
        Extended(
            "expected IP in URL for binding (http://example.com:2380)",
            "invalid value \"http://example.com:2380\" for flag --listen-peer-urls: \"http://example.com:2380\": \
             expected IP in URL for binding",
        ),
    ),
    args(
        &["--listen-client-urls=ftp://127.0.0.1:1", ADVERTISE],
        Extended(
            "invalid value \"ftp://127.0.0.1:1\" for flag -listen-client-urls: URL scheme must be http, https, unix, \
             or unixs: ftp://127.0.0.1:1",
            "invalid value \"ftp://127.0.0.1:1\" for flag --listen-client-urls: \"ftp://127.0.0.1:1\": URL scheme \
             must be http, https, unix, or unixs",
        ),
    ),
    args(
        &["--listen-client-urls=http://127.0.0.1", ADVERTISE],
        Extended(
            "invalid value \"http://127.0.0.1\" for flag -listen-client-urls: URL address does not have the form \
             \"host:port\": http://127.0.0.1",
            "invalid value \"http://127.0.0.1\" for flag --listen-client-urls: \"http://127.0.0.1\": URL address does \
             not have the form \"host:port\"",
        ),
    ),
    args(
        &["--listen-client-urls=http://127.0.0.1:1/path", ADVERTISE],
        Extended(
            "invalid value \"http://127.0.0.1:1/path\" for flag -listen-client-urls: URL must not contain a path: \
             http://127.0.0.1:1/path",
            "invalid value \"http://127.0.0.1:1/path\" for flag --listen-client-urls: \"http://127.0.0.1:1/path\": \
             URL must not contain a path",
        ),
    ),
    args(
        &[
            "--listen-client-urls=http://localhost:2380",
            ADVERTISE,
            "--name=one",
            "--initial-cluster=one=http://localhost:2380,two=http://127.0.0.1:1",
        ],
        OnlyDecklog(
            "\"http://localhost:2380\": client and peer listeners need different addresses; change \
             --listen-client-urls or --listen-peer-urls",
        ),
    ),
    args(
        &["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1"],
        Extended(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 with HTTPS scheme",
            "TLS key/cert (--cert-file, --key-file) must be provided for https://127.0.0.1:1",
        ),
    ),
    args(
        &["--advertise-client-urls=http://fd00:20::2:2379"],
        Extended(
            "URL address does not have the form \"host:port\": http://fd00:20::2:2379",
            "invalid value \"http://fd00:20::2:2379\" for flag --advertise-client-urls: \"http://fd00:20::2:2379\": \
             an IPv6 address needs brackets: [fd00:20::2]:2379",
        ),
    ),
    args(
        &["--advertise-client-urls=http://127.0.0.1::2379"],
        Extended(
            "URL address does not have the form \"host:port\": http://127.0.0.1::2379",
            "invalid value \"http://127.0.0.1::2379\" for flag --advertise-client-urls: \"http://127.0.0.1::2379\": \
             URL address does not have the form \"host:port\"",
        ),
    ),
    args(
        &["--advertise-client-urls=http://:2379"],
        Extended(
            "must be \"host:port\" (unexpected empty host (http://:2379))",
            "invalid value \"http://:2379\" for flag --advertise-client-urls: \"http://:2379\": URL address does not \
             have the form \"host:port\": the host is missing",
        ),
    ),
];

pub const INCONSISTENT_FLAGS: &[Mistake] = &[
    args(
        &["--election-timeout=499"],
        Same("--election-timeout[499ms] should be at least as 5 times as --heartbeat-interval[100ms]"),
    ),
    args(
        &["--heartbeat-interval=250", "--election-timeout=1249"],
        Same("--election-timeout[1249ms] should be at least as 5 times as --heartbeat-interval[250ms]"),
    ),
    args(
        &["--election-timeout=50001"],
        Same("--election-timeout[50001ms] is too long, and should be set less than 50000ms"),
    ),
    args(&["--heartbeat-interval=0"], Same("--heartbeat-interval must be >0 (set to 0ms)")),
    args(&["--election-timeout=0"], Same("--election-timeout must be >0 (set to 0ms)")),
    args(
        &["--name=one", "--initial-cluster=two=http://localhost:2380"],
        Extended(
            "couldn't find local name \"one\" in the initial cluster configuration",
            "couldn't find local name \"one\" in the initial cluster configuration; add one=<its peer URLs> to \
             --initial-cluster",
        ),
    ),
    args(
        &["--name=one", "--initial-cluster=one=http://127.0.0.1:2390"],
        Extended(
            "--initial-cluster has one=http://127.0.0.1:2390 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380",
            "--initial-cluster has one=http://127.0.0.1:2390 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380",
        ),
    ),
    args(
        &["--name=one", "--initial-cluster=one=http://localhost:2380,one=http://127.0.0.1:2390"],
        Same(
            "--initial-cluster has one=http://127.0.0.1:2390 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380",
        ),
    ),
    args(
        &[
            "--name=one",
            "--initial-cluster=one=http://localhost:2380",
            "--initial-advertise-peer-urls=http://localhost:2380,http://127.0.0.1:2390",
        ],
        Extended(
            "--initial-advertise-peer-urls has http://127.0.0.1:2390 but missing from --initial-cluster=",
            "--initial-advertise-peer-urls has http://127.0.0.1:2390 but missing from \
             --initial-cluster=one=http://localhost:2380",
        ),
    ),
    args(
        &["--name=one", "--initial-cluster=one=http://localhost:2380,two=http://localhost:2380"],
        Same("initial cluster one=http://localhost:2380,two=http://localhost:2380 has duplicate url"),
    ),
    args(
        &[
            "--name=one",
            "--initial-cluster-state=existing",
            "--initial-cluster=one=http://localhost:2380,two=http://127.0.0.1:1,two=http://localhost:2380",
        ],
        Same(
            "initial cluster one=http://localhost:2380,two=http://127.0.0.1:1,two=http://localhost:2380 has \
             duplicate url",
        ),
    ),
    args(
        &["--name=one", "--initial-cluster-state=existing", "--initial-cluster=two=http://localhost:2380"],
        Extended(
            "couldn't find local name \"one\" in the initial cluster configuration",
            "couldn't find local name \"one\" in the initial cluster configuration; add one=<its peer URLs> to \
             --initial-cluster",
        ),
    ),
    args(&["--initial-advertise-peer-urls="], OnlyDecklog("--initial-advertise-peer-urls must not be empty")),
    args(
        &["--name=one", "--initial-cluster=one"],
        Extended(
            "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: ",
            "invalid value \"one\" for flag --initial-cluster: it must be a comma-separated list of name=url pairs",
        ),
    ),
    args(
        &["--initial-cluster=default=http://localhost:2380", "--discovery-srv=example.com"],
        Same(
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery\" or \
             \"discovery-srv\"",
        ),
    ),
    args(
        &["--auto-compaction-mode=daily", "--auto-compaction-retention=1"],
        Extended(
            "unknown auto-compaction-mode \"daily\"",
            "invalid value \"daily\" for flag --auto-compaction-mode: it must be one of periodic, revision",
        ),
    ),
    args(
        &["--auto-compaction-retention=often"],
        Extended(
            "error parsing CompactionRetention: time: invalid duration \"often\"",
            "invalid value \"often\" for flag --auto-compaction-retention: it must be a number of hours, or a duration such \
             as 10h",
        ),
    ),
    // etcd reads the duration as a number of revisions, one for each nanosecond.
    args(
        &["--auto-compaction-mode=revision", "--auto-compaction-retention=5m"],
        OnlyDecklog(
            "invalid value \"5m\" for flag --auto-compaction-retention: with --auto-compaction-mode=revision it must be \
             a number of revisions",
        ),
    ),
    args(&["--max-txn-ops=0"], OnlyDecklog("--max-txn-ops must be >0 (set to 0)")),
    variables(
        &[("ETCD_NAME", "one")],
        &["--name=two"],
        Extended(
            "conflicting environment variable is shadowed by corresponding command-line flag (either unset \
             environment variable or disable flag))\",\"environment-variable\":\"ETCD_NAME\"",
            "conflicting environment variable \"ETCD_NAME\" is shadowed by corresponding command-line flag --name \
             (either unset environment variable or disable flag)",
        ),
    ),
    variables(
        &[("ETCD_NAME", "one")],
        &["--name=one"],
        Extended(
            "conflicting environment variable is shadowed by corresponding command-line flag (either unset \
             environment variable or disable flag))\",\"environment-variable\":\"ETCD_NAME\"",
            "conflicting environment variable \"ETCD_NAME\" is shadowed by corresponding command-line flag --name \
             (either unset environment variable or disable flag)",
        ),
    ),
    variables(
        &[("ETCD_LISTEN_CLIENT_URLS", "http://127.0.0.1:1")],
        &[],
        Extended(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            "ETCD_ADVERTISE_CLIENT_URLS is required when ETCD_LISTEN_CLIENT_URLS is set explicitly",
        ),
    ),
    variables(
        &[("ETCD_ELECTION_TIMEOUT", "1s")],
        &[],
        Extended(
            "invalid value \"1s\" for ETCD_ELECTION_TIMEOUT: parse error",
            "invalid value \"1s\" for ETCD_ELECTION_TIMEOUT: it must be a whole number of milliseconds; 1s is 1000",
        ),
    ),
    variables(
        &[("ETCD_QUOTA_BACKEND_BYTES", "8G")],
        &[],
        Extended(
            "invalid value \"8G\" for ETCD_QUOTA_BACKEND_BYTES: parse error",
            "invalid value \"8G\" for ETCD_QUOTA_BACKEND_BYTES: it must be a whole number of bytes; 8G is 8000000000",
        ),
    ),
    // `docker --env-file` keeps quotes as part of the value.
    variables(
        &[("ETCD_INITIAL_CLUSTER_STATE", "\"new\"")],
        &[],
        OnlyDecklog(
            "invalid value \"\\\"new\\\"\" for ETCD_INITIAL_CLUSTER_STATE: it must be one of new, existing, auto; the value \
             includes surrounding quotes",
        ),
    ),
    variables(
        &[("ETCD_INITIAL_CLUSTER", "'default=http://127.0.0.1:1'")],
        &[],
        OnlyDecklog(
            "invalid value \"'default=http://127.0.0.1:1'\" for ETCD_INITIAL_CLUSTER: \"http://127.0.0.1:1'\": URL \
             address does not have the form \"host:port\"; the value includes surrounding quotes",
        ),
    ),
    // systemd keeps a trailing comment as part of the value.
    variables(
        &[("ETCD_HEARTBEAT_INTERVAL", "100 # ms")],
        &[],
        Extended(
            "invalid value \"100 # ms\" for ETCD_HEARTBEAT_INTERVAL: parse error",
            "invalid value \"100 # ms\" for ETCD_HEARTBEAT_INTERVAL: it must be a whole number of milliseconds; the \
             value includes a comment",
        ),
    ),
    // Kubernetes leaves an unresolved `$(VARIABLE)` in the value.
    variables(
        &[("ETCD_ADVERTISE_CLIENT_URLS", "http://$(POD_IP):2379")],
        &[],
        OnlyDecklog(
            "invalid value \"http://$(POD_IP):2379\" for ETCD_ADVERTISE_CLIENT_URLS: \"http://$(POD_IP):2379\": invalid \
             character '$' in host name; the value includes an unresolved variable",
        ),
    ),
    variables(
        &[("ETCD_HEARTBEAT_INTERVAL", "300")],
        &[],
        Extended(
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]",
            "--election-timeout[1000ms] should be at least as 5 times as ETCD_HEARTBEAT_INTERVAL[300ms]",
        ),
    ),
];
