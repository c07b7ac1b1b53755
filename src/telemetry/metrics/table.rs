//! The table of all metrics. Those that etcd has use its names, types, labels and buckets. docs/metrics.md is generated
//! from the rows of Decklog's own metrics.

#[cfg(test)]
mod tests;

use prometheus::core::Collector;
use prometheus::{
    Counter as FloatCounter, Gauge as FloatGauge, Histogram, HistogramVec, IntCounter, IntCounterVec,
    IntGauge, IntGaugeVec,
};
use prometheus::{HistogramOpts, Opts, Registry, exponential_buckets};

type Counter = IntCounter;
type CounterVec = IntCounterVec;
type Gauge = IntGauge;
type GaugeVec = IntGaugeVec;

macro_rules! make {
    (Counter, $name:literal, $help:literal, [], $b:tt) => {
        valid(Counter::new($name, $help))
    };
    (Gauge, $name:literal, $help:literal, [], $b:tt) => {
        valid(Gauge::new($name, $help))
    };
    (FloatCounter, $name:literal, $help:literal, [], $b:tt) => {
        valid(FloatCounter::new($name, $help))
    };
    (FloatGauge, $name:literal, $help:literal, [], $b:tt) => {
        valid(FloatGauge::new($name, $help))
    };
    (CounterVec, $name:literal, $help:literal, $labels:tt, $b:tt) => {
        valid(CounterVec::new(Opts::new($name, $help), &$labels))
    };
    (GaugeVec, $name:literal, $help:literal, $labels:tt, $b:tt) => {
        valid(GaugeVec::new(Opts::new($name, $help), &$labels))
    };
    (Histogram, $name:literal, $help:literal, [], $b:tt) => {
        valid(Histogram::with_opts(buckets($name, $help, $b)))
    };
    (HistogramVec, $name:literal, $help:literal, $labels:tt, $b:tt) => {
        valid(HistogramVec::new(buckets($name, $help, $b), &$labels))
    };
}

macro_rules! table {
    ($($field:ident: $type:ident = $name:literal, $help:literal, [$($label:literal),*], $buckets:tt;)*) => {
        pub struct MetricTable {
            $(#[doc = $help] pub $field: $type,)*
        }

        impl MetricTable {
            #[cfg(test)]
            const ROWS: &[tests::MetricRow] = &[$(($name, stringify!($type), &[$($label),*], $help)),*];

            pub(super) fn new(registry: &Registry) -> Self {
                $(let $field = make!($type, $name, $help, [$($label),*], $buckets);
                  register(registry, &$field);)*
                Self { $($field),* }
            }
        }
    };
}

fn valid<T>(made: prometheus::Result<T>) -> T {
    made.expect("names, labels and buckets are constants")
}

fn register<C: Collector + Clone + 'static>(registry: &Registry, metric: &C) {
    registry.register(Box::new(metric.clone())).expect("each name is registered once");
}

fn buckets(name: &str, help: &str, (start, factor, count): (f64, f64, usize)) -> HistogramOpts {
    HistogramOpts::new(name, help).buckets(valid(exponential_buckets(start, factor, count)))
}

table! {
    audit_log_failing: Gauge = "decklog_audit_log_failing", "1 while the audit log cannot be written", [], ();
    avoid_leading: Gauge = "decklog_avoid_leading", "1 with --avoid-leading", [], ();
    backup_enabled: Gauge = "decklog_backup_enabled", "1 if continuous backup is enabled on this member", [], ();
    backup_failures: Counter = "decklog_backup_failures_total", "Failed attempts to read or write the backup", [], ();
    backup_gaps: Counter = "decklog_backup_gaps_total", "Backup gaps caused or detected by this member", [], ();
    backup_last_save: Gauge = "decklog_backup_last_save_timestamp_seconds", "Timestamp of the latest restore point this member wrote", [], ();
    backup_path_has_shell_syntax: Gauge = "decklog_backup_path_has_shell_syntax", "1 if --backup-to includes shell syntax, such as quotes", [], ();
    backup_unsaved_seconds: Gauge = "decklog_backup_unsaved_seconds", "Age of the oldest write not yet restorable from the backup", [], ();
    build_info: GaugeVec = "decklog_build_info", "Always 1; the label is the Decklog version", ["version"], ();
    certificate_end: GaugeVec = "decklog_certificate_not_after_timestamp_seconds", "Earliest expiry in each of this server's certificate chains, as a Unix timestamp", ["certificate"], ();
    corruption_checks: CounterVec = "decklog_corruption_checks_total", "Corruption checks across members, by result: equal, incomplete or different", ["check", "result"], ();
    disk_full: Gauge = "decklog_disk_full", "1 while writes are rejected because a disk is full", [], ();
    log_kept_bytes: Gauge = "decklog_log_kept_bytes", "WAL bytes retained only for lagging members", [], ();
    dropped_log_lines: Counter = "decklog_log_lines_dropped_total", "Log lines dropped because an output was too slow or failed", [], ();
    max_learners: Gauge = "decklog_max_learners", "The value of --max-learners", [], ();
    memory_closed_connections: CounterVec = "decklog_memory_closed_connections_total", "Stalled connections closed while other clients waited for memory", ["pool"], ();
    memory_limit: Gauge = "decklog_memory_limit_bytes", "This member's memory limit", [], ();
    memory_capacity: GaugeVec = "decklog_memory_pool_capacity_bytes", "Size of each client memory pool", ["pool"], ();
    memory_used: GaugeVec = "decklog_memory_pool_used_bytes", "Memory held by clients in each pool", ["pool"], ();
    memory_refusals: CounterVec = "decklog_memory_refusals_total", "Requests and watchers rejected for lack of memory", ["pool"], ();
    memory_wait_seconds: HistogramVec = "decklog_memory_wait_seconds", "Time requests waited for memory, excluding those that did not wait", ["pool"], (0.001, 4.0, 8);
    peer_lag: GaugeVec = "decklog_peer_lag_entries", "Committed entries a peer lags by; reported only by the leader, once the peer has responded to it", ["To"], ();
    prefix_bytes: GaugeVec = "decklog_prefix_bytes", "Stored bytes per prefix, live or history", ["prefix", "kind"], ();
    prefix_keys: GaugeVec = "decklog_prefix_keys", "Keys per prefix", ["prefix"], ();
    prefix_quota_refusals: Counter = "decklog_prefix_quota_refusals_total", "Writes rejected by a prefix quota", [], ();
    prefix_calls: GaugeVec = "decklog_prefix_recent_calls", "Reads and writes per prefix in the last minute", ["prefix", "kind"], ();
    refuses_clients: Gauge = "decklog_refuses_clients", "1 while the member is unhealthy and appears down to clients", [], ();
    split_brain: Gauge = "decklog_split_brain", "1 during a split brain: another cluster responds in place of this one, or has stopped this member", [], ();
    standby: Gauge = "decklog_standby", "1 while this member is a standby", [], ();
    standby_diverged: Gauge = "decklog_standby_diverged", "1 if this standby's data differs from the voters'", [], ();
    standby_lag: FloatGauge = "decklog_standby_lag_seconds", "Duration of this standby's current or most recent catch-up with the leader", [], ();
    unfit_to_lead: GaugeVec = "decklog_unfit_to_lead", "1 while the member avoids leadership because of this disk fault", ["disk", "cause"], ();
    unsafe_no_fsync: Gauge = "decklog_unsafe_no_fsync", "1 with --unsafe-no-fsync", [], ();
    process_cpu_seconds: FloatCounter = "process_cpu_seconds_total", "CPU time used, in seconds", [], ();
    process_memory: Gauge = "process_resident_memory_bytes", "Resident memory", [], ();
    process_virtual_memory: Gauge = "process_virtual_memory_bytes", "Virtual memory size", [], ();
    process_max_virtual_memory: FloatGauge = "process_virtual_memory_max_bytes", "Virtual memory limit", [], ();
    process_start: FloatGauge = "process_start_time_seconds", "Process start time as a Unix timestamp", [], ();
    process_open_files: Gauge = "process_open_fds", "Open file descriptors", [], ();
    process_max_files: Gauge = "process_max_fds", "File descriptor limit", [], ();
    cluster_version: GaugeVec = "etcd_cluster_version", "Cluster version", ["cluster_version"], ();
    auth_revision: Gauge = "etcd_debugging_auth_revision", "Revision of the auth store", [], ();
    lease_granted: Counter = "etcd_debugging_lease_granted_total", "Leases granted", [], ();
    lease_renewed: Counter = "etcd_debugging_lease_renewed_total", "Leases renewed on this leader", [], ();
    lease_revoked: Counter = "etcd_debugging_lease_revoked_total", "Leases revoked", [], ();
    lease_ttl: Histogram = "etcd_debugging_lease_ttl_total", "Granted TTLs in seconds", [], (1.0, 2.0, 24);
    compact_revision: Gauge = "etcd_debugging_mvcc_compact_revision", "Last compacted revision", [], ();
    current_revision: Gauge = "etcd_debugging_mvcc_current_revision", "Current revision", [], ();
    compaction_keys: Counter = "etcd_debugging_mvcc_db_compaction_keys_total", "Changes removed by compactions", [], ();
    compaction_last: Gauge = "etcd_debugging_mvcc_db_compaction_last", "Unix time of the last finished compaction", [], ();
    compaction_pause_milliseconds: Histogram = "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "Compaction batch duration in milliseconds", [], (1.0, 2.0, 13);
    compaction_milliseconds: Histogram = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "Total compaction duration in milliseconds", [], (100.0, 2.0, 14);
    events: Counter = "etcd_debugging_mvcc_events_total", "Events sent to watchers", [], ();
    index_compaction_pause_milliseconds: Histogram = "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "Index compaction pause duration in milliseconds", [], (0.5, 2.0, 14);
    keys: Gauge = "etcd_debugging_mvcc_keys_total", "Total number of keys", [], ();
    pending_events: Gauge = "etcd_debugging_mvcc_pending_events_total", "Event batches waiting for the watch thread", [], ();
    slow_watchers: Gauge = "etcd_debugging_mvcc_slow_watcher_total", "Slow watchers that are catching up from the store", [], ();
    put_size_bytes: Gauge = "etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values put", [], ();
    watch_streams: Gauge = "etcd_debugging_mvcc_watch_stream_total", "Open watch streams", [], ();
    watchers: Gauge = "etcd_debugging_mvcc_watcher_total", "Open watchers", [], ();
    alarms: GaugeVec = "etcd_debugging_server_alarms", "1 for each active alarm", ["server_id", "alarm_type"], ();
    lease_expired: Counter = "etcd_debugging_server_lease_expired_total", "Expired leases", [], ();
    store_write_seconds: Histogram = "etcd_debugging_disk_backend_commit_write_duration_seconds", "Store write latency, excluding fsync", [], (0.001, 2.0, 14);
    watch_control_seconds: Histogram = "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds", "Latency of creating and cancelling watchers (with extensive metrics)", [], (0.001, 2.0, 14);
    watch_progress_seconds: Histogram = "etcd_debugging_server_watch_send_loop_progress_duration_seconds", "Latency of progress notifications (with extensive metrics)", [], (0.001, 2.0, 14);
    watch_event_seconds: Histogram = "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds", "Watch response latency per event (with extensive metrics)", [], (0.001, 2.0, 14);
    watch_events_seconds: Histogram = "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds", "Latency of watch responses with events (with extensive metrics)", [], (0.001, 2.0, 14);
    store_flush_seconds: Histogram = "etcd_disk_backend_commit_duration_seconds", "Store commit latency, including fsync", [], (0.001, 2.0, 14);
    defragment_seconds: Histogram = "etcd_disk_backend_defrag_duration_seconds", "Defragmentation duration", [], (0.1, 2.0, 13);
    defragment_in_flight: Gauge = "etcd_disk_defrag_inflight", "1 while a defragmentation runs", [], ();
    log_flush_seconds: Histogram = "etcd_disk_wal_fsync_duration_seconds", "WAL fsync latency", [], (0.001, 2.0, 14);
    log_write_bytes: Gauge = "etcd_disk_wal_write_bytes_total", "Bytes written to the WAL", [], ();
    log_write_seconds: Histogram = "etcd_disk_wal_write_duration_seconds", "WAL write latency", [], (0.001, 2.0, 14);
    open_reads: Gauge = "etcd_mvcc_db_open_read_transactions", "Open reads of a pinned revision", [], ();
    store_bytes: Gauge = "etcd_mvcc_db_total_size_in_bytes", "Store size on disk in bytes", [], ();
    store_bytes_in_use: Gauge = "etcd_mvcc_db_total_size_in_use_in_bytes", "Store size in use in bytes", [], ();
    deletes: Counter = "etcd_mvcc_delete_total", "Delete requests, with any number of keys each", [], ();
    hash_seconds: Histogram = "etcd_mvcc_hash_duration_seconds", "Time taken to hash the whole store", [], (0.01, 2.0, 15);
    hash_revision_seconds: Histogram = "etcd_mvcc_hash_rev_duration_seconds", "Time taken to hash the store at a revision", [], (0.01, 2.0, 15);
    puts: Counter = "etcd_mvcc_put_total", "Puts", [], ();
    ranges: Counter = "etcd_mvcc_range_total", "Range reads, including those for transactions, compares and previous key-value pairs", [], ();
    txns: Counter = "etcd_mvcc_txn_total", "Transactions with more than one range, put or deletion", [], ();
    received_bytes: Counter = "etcd_network_client_grpc_received_bytes_total", "Bytes of gRPC messages received", [], ();
    sent_bytes: Counter = "etcd_network_client_grpc_sent_bytes_total", "Bytes of gRPC messages sent", [], ();
    stream_failures: CounterVec = "etcd_network_server_stream_failures_total", "Streams that failed on this member", ["Type", "API"], ();
    apply_seconds: HistogramVec = "etcd_server_apply_duration_seconds", "Apply latency", ["version", "op", "success"], (0.0001, 2.0, 20);
    client_requests: CounterVec = "etcd_server_client_requests_total", "Requests by client API version", ["type", "client_api_version"], ();
    features: GaugeVec = "etcd_server_feature_enabled", "1 for each enabled feature", ["name", "stage"], ();
    go_version: GaugeVec = "etcd_server_go_version", "Always 1; the label says rust instead of a Go version", ["server_go_version"], ();
    has_leader: Gauge = "etcd_server_has_leader", "1 when there is a leader", [], ();
    health_failures: Counter = "etcd_server_health_failures", "Failed health checks", [], ();
    health_successes: Counter = "etcd_server_health_success", "Passed health checks", [], ();
    health_check: GaugeVec = "etcd_server_healthcheck", "Last result of each check", ["type", "name"], ();
    health_checks: CounterVec = "etcd_server_healthchecks_total", "Results of each check", ["type", "name", "status"], ();
    server_id: GaugeVec = "etcd_server_id", "Always 1; the label is this member's ID", ["server_id"], ();
    is_leader: Gauge = "etcd_server_is_leader", "1 when this member is the leader", [], ();
    is_learner: Gauge = "etcd_server_is_learner", "1 when this member is a learner", [], ();
    leader_changes: Counter = "etcd_server_leader_changes_seen_total", "Leader changes seen by this member", [], ();
    proposals_applied: Gauge = "etcd_server_proposals_applied_total", "Index of the last applied entry; an entry is a batch of writes", [], ();
    proposals_committed: Gauge = "etcd_server_proposals_committed_total", "Index of the last committed entry; an entry is a batch of writes", [], ();
    proposals_failed: Counter = "etcd_server_proposals_failed_total", "Failed proposals", [], ();
    proposals_pending: Gauge = "etcd_server_proposals_pending", "Proposals not yet applied", [], ();
    quota_bytes: Gauge = "etcd_server_quota_backend_bytes", "Storage quota in bytes", [], ();
    range_seconds: HistogramVec = "etcd_server_range_duration_seconds", "Range latency, excluding the read index wait", ["success"], (0.0001, 2.0, 20);
    failed_read_indexes: Counter = "etcd_server_read_indexes_failed_total", "Linearizable reads that failed to get a read index", [], ();
    request_seconds: HistogramVec = "etcd_server_request_duration_seconds", "Request latency by type", ["type", "success"], (0.001, 2.0, 14);
    slow_applies: Counter = "etcd_server_slow_apply_total", "Batches that took longer than --warning-apply-duration to apply", [], ();
    slow_read_indexes: Counter = "etcd_server_slow_read_indexes_total", "Linearizable reads with a slow read index", [], ();
    server_version: GaugeVec = "etcd_server_version", "Version of this server", ["server_version"], ();
    active_peers: GaugeVec = "etcd_network_active_peers", "Connected peers", ["Local", "Remote"], ();
    disconnected_peers: CounterVec = "etcd_network_disconnected_peers_total", "Peer disconnections", ["Local", "Remote"], ();
    known_peers: GaugeVec = "etcd_network_known_peers", "Peers of this member", ["Local", "Remote"], ();
    peer_received_bytes: CounterVec = "etcd_network_peer_received_bytes_total", "Bytes of messages received from a peer", ["From"], ();
    peer_received_failures: CounterVec = "etcd_network_peer_received_failures_total", "Messages from a peer that could not be processed", ["From"], ();
    peer_round_trip_seconds: HistogramVec = "etcd_network_peer_round_trip_time_seconds", "Round-trip times to a peer", ["To"], (0.0001, 2.0, 16);
    peer_sent_bytes: CounterVec = "etcd_network_peer_sent_bytes_total", "Bytes of messages sent to a peer", ["To"], ();
    peer_sent_failures: CounterVec = "etcd_network_peer_sent_failures_total", "Message batches that could not be delivered to a peer", ["To"], ();
    heartbeat_send_failures: Counter = "etcd_server_heartbeat_send_failures_total", "Heartbeats that were late or could not be sent", [], ();
    snapshot_receive_failures: CounterVec = "etcd_network_snapshot_receive_failures", "Failed snapshot transfers from a peer", ["From"], ();
    snapshots_receiving: GaugeVec = "etcd_network_snapshot_receive_inflights_total", "Snapshots that are being received from a peer", ["From"], ();
    snapshots_received: CounterVec = "etcd_network_snapshot_receive_success", "Snapshots received from a peer", ["From"], ();
    snapshot_receive_seconds: HistogramVec = "etcd_network_snapshot_receive_total_duration_seconds", "Time taken to receive a snapshot", ["From"], (0.1, 2.0, 10);
    snapshot_send_failures: CounterVec = "etcd_network_snapshot_send_failures", "Failed snapshot transfers to a peer", ["To"], ();
    snapshots_sending: GaugeVec = "etcd_network_snapshot_send_inflights_total", "Snapshots that are being sent to a peer", ["To"], ();
    snapshots_sent: CounterVec = "etcd_network_snapshot_send_success", "Snapshots sent to a peer", ["To"], ();
    snapshot_send_seconds: HistogramVec = "etcd_network_snapshot_send_total_duration_seconds", "Time taken to send a snapshot", ["To"], (0.1, 2.0, 10);
    promote_failures: CounterVec = "etcd_server_learner_promote_failures", "Learners that could not be promoted", ["Reason"], ();
    promote_successes: Counter = "etcd_server_learner_promote_successes", "Learners promoted", [], ();
    installing_snapshots: Gauge = "etcd_server_snapshot_apply_in_progress_total", "1 while a received snapshot is being installed", [], ();
    fd_limit: Gauge = "os_fd_limit", "File descriptor limit", [], ();
    fd_used: Gauge = "os_fd_used", "Open file descriptors", [], ();
}

enum Kind {
    Counter,
    Gauge,
    Histogram,
}

type Unused = (Kind, &'static str, &'static [&'static str], (f64, f64, usize));

/// etcd metrics that do not apply to Decklog, because they describe bbolt's pages, snapshot files or the v2 store. They
/// stay at zero.
const UNUSED: &[Unused] = &[
    (Kind::Histogram, "etcd_debugging_disk_backend_commit_rebalance_duration_seconds", &[], (0.001, 2.0, 14)),
    (Kind::Histogram, "etcd_debugging_disk_backend_commit_spill_duration_seconds", &[], (0.001, 2.0, 14)),
    (Kind::Histogram, "etcd_debugging_snap_save_marshalling_duration_seconds", &[], (0.001, 2.0, 14)),
    (Kind::Histogram, "etcd_debugging_snap_save_total_duration_seconds", &[], (0.001, 2.0, 14)),
    (Kind::Counter, "etcd_debugging_store_expires_total", &[], (0.0, 0.0, 0)),
    (Kind::Counter, "etcd_debugging_store_reads_failed_total", &["action"], (0.0, 0.0, 0)),
    (Kind::Counter, "etcd_debugging_store_reads_total", &["action"], (0.0, 0.0, 0)),
    (Kind::Counter, "etcd_debugging_store_watch_requests_total", &[], (0.0, 0.0, 0)),
    (Kind::Gauge, "etcd_debugging_store_watchers", &[], (0.0, 0.0, 0)),
    (Kind::Counter, "etcd_debugging_store_writes_failed_total", &["action"], (0.0, 0.0, 0)),
    (Kind::Counter, "etcd_debugging_store_writes_total", &["action"], (0.0, 0.0, 0)),
    (Kind::Histogram, "etcd_disk_backend_snapshot_duration_seconds", &[], (0.01, 2.0, 17)),
    (Kind::Histogram, "etcd_snap_db_fsync_duration_seconds", &[], (0.001, 2.0, 14)),
    (Kind::Histogram, "etcd_snap_db_save_total_duration_seconds", &[], (0.1, 2.0, 10)),
    (Kind::Histogram, "etcd_snap_fsync_duration_seconds", &[], (0.001, 2.0, 14)),
];

pub(super) fn register_unused(registry: &Registry) {
    let help = "Not used by Decklog; always 0";
    for (kind, name, labels, range) in UNUSED {
        match (kind, labels.is_empty()) {
            (Kind::Counter, true) => register(registry, &valid(Counter::new(*name, help))),
            (Kind::Counter, false) => {
                register(registry, &valid(CounterVec::new(Opts::new(*name, help), labels)))
            }
            (Kind::Gauge, true) => register(registry, &valid(Gauge::new(*name, help))),
            (Kind::Gauge, false) => register(registry, &valid(GaugeVec::new(Opts::new(*name, help), labels))),
            (Kind::Histogram, true) => {
                register(registry, &valid(Histogram::with_opts(buckets(name, help, *range))));
            }
            (Kind::Histogram, false) => {
                register(registry, &valid(HistogramVec::new(buckets(name, help, *range), labels)));
            }
        }
    }
}
