//! The flags that etcd 3.7 does not have, with one group for each subject. `GROUPS` lists the groups.

use super::Kind::{Bool, Text};
use super::{Flag, honoured};

pub(super) const HEALING: &[Flag] = &[
    honoured(
        "promote-when-ready",
        Bool,
        "false",
        "Promote this learner to a voter once it is in sync; with auto, the default is true",
    ),
    honoured(
        "rejoin",
        Bool,
        "false",
        "Replace the member that has the same peer URLs and lost its data; needs an empty data directory",
    ),
    honoured(
        "initial-cluster-service",
        Text,
        "",
        "With auto: a peer URL whose host has the addresses of all members; each is asked before a cluster is founded",
    ),
    honoured(
        "restore-from-backup",
        Bool,
        "false",
        "With auto: restore the newest point in --backup-to when all founders are empty; may stay set",
    ),
    honoured(
        "expect-data",
        Bool,
        "false",
        "With auto: founders that have nothing to restore wait instead of starting empty",
    ),
    honoured(
        "accept-restore",
        Text,
        "",
        "With auto: the code of a point that empty founders restore, once; may stay set",
    ),
    honoured(
        "restore-from",
        Text,
        "",
        "With auto: a snapshot file, or another cluster's backup, with which empty founders begin",
    ),
    honoured("restore-point", Text, "", "The point in --restore-from, instead of the newest"),
    honoured(
        "continue-alone",
        Text,
        "",
        "With auto: the code from the log that lets one survivor continue after the majority is lost; may stay set",
    ),
    honoured(
        "resume",
        Text,
        "",
        "With auto: the code from the log that lets members serve again after a split brain has stopped them; may stay set",
    ),
];

pub(super) const ROLES: &[Flag] = &[
    honoured(
        "standby",
        Bool,
        "false",
        "Stay a learner: keep a full copy, but never vote or publish client URLs",
    ),
    honoured(
        "avoid-leading",
        Bool,
        "false",
        "Transfer leadership to a healthy voter that does not have this flag",
    ),
];

pub(super) const BACKUP: &[Flag] = &[
    honoured("backup-to", Text, "", "Save every change in this directory, or in s3://BUCKET/PREFIX"),
    honoured("backup-keep", Text, "7d", "How long each moment can be restored from the backup"),
    honoured("backup-key-file", Text, "", "Encrypt the backup with the first key in this file"),
];

pub(super) const ACCESS: &[Flag] = &[
    honoured(
        "initial-root-password-file",
        Text,
        "",
        "Turn authentication on before the first client is served, with root's password from this file; only in a cluster that never had users",
    ),
    honoured(
        "client-cert-allowed-cn",
        Text,
        "",
        "Allowed Common Names of clients, separated by commas; etcd has this only in its configuration file",
    ),
];

pub(super) const AUDIT: &[Flag] = &[
    honoured(
        "audit-log",
        Text,
        "",
        "File that gets a JSON line for each write, login and refusal; or stdout",
    ),
    honoured("audit-log-reads", Bool, "false", "Also record reads and new watchers in the audit log"),
];

pub(super) const MEMORY: &[Flag] = &[honoured(
    "memory-limit",
    Text,
    "",
    "Memory that this member may use, such as 512MiB; by default the limit of its container, or the machine's memory",
)];

pub(super) const INSIGHT: &[Flag] = &[
    honoured("enable-ui", Bool, "false", "Serve the web console at /ui on the client URLs"),
    honoured(
        "metrics-prefix",
        Text,
        "",
        "Show space and load for the children of this key prefix in /metrics, which needs no login",
    ),
    honoured(
        "clear-nospace-alarm",
        Bool,
        "false",
        "Disarm NOSPACE of this member and of removed ones when the store is below 90 % of its quota again",
    ),
];

pub(super) const QUOTAS: &[Flag] = &[
    honoured(
        "prefix-quota",
        Text,
        "",
        "Limits for key prefixes, such as /registry/*/=500MiB,/locks/=10000keys; the star gives each child its own limit",
    ),
    honoured(
        "compact-when-full",
        Text,
        "",
        "Compact when the store is above 80 % of its quota, but keep the history of this time, such as 1m",
    ),
];

pub(super) const MOVING: &[Flag] = &[
    honoured(
        "mix-with-untested-etcd",
        Bool,
        "false",
        "Work with members that run a version of etcd that mixed clusters were not tested with",
    ),
    honoured(
        "take-over",
        Bool,
        "false",
        "Convert the data directory at the start, if it holds data of etcd; the old data is kept",
    ),
];

pub(super) const V2: &[Flag] =
    &[honoured("enable-v2", Bool, "false", "Serve the v2 API of etcd 3.5 on the client URLs")];
