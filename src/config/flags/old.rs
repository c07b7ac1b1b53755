//! The flags of etcd 3.3 to 3.6 that etcd 3.7 does not have, with their successors.

use super::Kind::{Bool, Duration, Text, Unread, Unsigned};
use super::{Flag, FlagEffect, Kind, Successor, ignored, refused};

const fn renamed(name: &'static str, kind: Kind, successor: &'static str) -> Flag {
    Flag { name, kind, default: "", action: FlagEffect::Replaced(Successor::Flag(successor)) }
}

const fn gate(name: &'static str, gate: &'static str) -> Flag {
    Flag { name, kind: Bool, default: "", action: FlagEffect::Replaced(Successor::Gate(gate)) }
}

const V2_PROXY: &str = "the v2 proxy was removed in etcd 3.6";
const NEVER_READ: &str = "etcd 3 ignores it";

pub const FLAGS: &[Flag] = &[
    renamed("experimental-backend-bbolt-freelist-type", Text, "backend-bbolt-freelist-type"),
    renamed(
        "experimental-bootstrap-defrag-threshold-megabytes",
        Unsigned,
        "bootstrap-defrag-threshold-megabytes",
    ),
    renamed("experimental-compact-hash-check-time", Duration, "compact-hash-check-time"),
    renamed("experimental-compaction-batch-limit", Unsigned, "compaction-batch-limit"),
    renamed("experimental-compaction-sleep-interval", Duration, "compaction-sleep-interval"),
    renamed("experimental-corrupt-check-time", Duration, "corrupt-check-time"),
    renamed("experimental-distributed-tracing-address", Text, "distributed-tracing-address"),
    renamed("experimental-distributed-tracing-instance-id", Text, "distributed-tracing-instance-id"),
    renamed("experimental-distributed-tracing-sampling-rate", Unsigned, "distributed-tracing-sampling-rate"),
    renamed("experimental-distributed-tracing-service-name", Text, "distributed-tracing-service-name"),
    renamed("experimental-downgrade-check-time", Duration, "downgrade-check-time"),
    renamed("experimental-enable-distributed-tracing", Bool, "enable-distributed-tracing"),
    renamed("experimental-max-learners", Unsigned, "max-learners"),
    renamed("experimental-memory-mlock", Bool, "memory-mlock"),
    renamed("experimental-peer-skip-client-san-verification", Bool, "peer-skip-client-san-verification"),
    renamed("experimental-snapshot-catchup-entries", Unsigned, "snapshot-catchup-entries"),
    // etcd's configuration file spells the key with `catch-up`, unlike the flag.
    renamed("experimental-snapshot-catch-up-entries", Unsigned, "snapshot-catchup-entries"),
    renamed("experimental-warning-apply-duration", Duration, "warning-apply-duration"),
    renamed("experimental-warning-unary-request-duration", Duration, "warning-unary-request-duration"),
    renamed("experimental-watch-progress-notify-interval", Duration, "watch-progress-notify-interval"),
    renamed("ca-file", Text, "trusted-ca-file"),
    renamed("peer-ca-file", Text, "peer-trusted-ca-file"),
    renamed("log-output", Text, "log-outputs"),
    gate("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
    gate("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    gate("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    gate("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
    gate("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    gate("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    Flag {
        name: "debug",
        kind: Bool,
        default: "",
        action: FlagEffect::Replaced(Successor::Value("log-level", "debug")),
    },
    ignored("log-package-levels", Text, "", "--log-level applies to the whole server"),
    ignored("next-cluster-version-compatible", Bool, "false", "it only lets etcd 3.4 join a 3.5 cluster"),
    ignored("experimental-enable-v2v3", Text, "", "--enable-v2 serves the v2 API from the v3 store"),
    refused("proxy", Text, "off", "the v2 proxy was removed in etcd 3.6; use decklog gateway instead"),
    ignored("proxy-dial-timeout", Unsigned, "1000", V2_PROXY),
    ignored("proxy-failure-wait", Unsigned, "5000", V2_PROXY),
    ignored("proxy-read-timeout", Unsigned, "0", V2_PROXY),
    ignored("proxy-refresh-interval", Unsigned, "30000", V2_PROXY),
    ignored("proxy-write-timeout", Unsigned, "5000", V2_PROXY),
    ignored("cluster-active-size", Unread, "", NEVER_READ),
    ignored("cluster-remove-delay", Unread, "", NEVER_READ),
    ignored("cluster-sync-interval", Unread, "", NEVER_READ),
    ignored("force", Unread, "", NEVER_READ),
    ignored("max-result-buffer", Unread, "", NEVER_READ),
    ignored("max-retry-attempts", Unread, "", NEVER_READ),
    ignored("peer-heartbeat-interval", Unread, "", NEVER_READ),
    ignored("peer-election-timeout", Unread, "", NEVER_READ),
    ignored("retry-interval", Unread, "", NEVER_READ),
    ignored("snapshot", Unread, "", NEVER_READ),
    ignored("v", Unread, "", NEVER_READ),
    ignored("vv", Unread, "", NEVER_READ),
];
