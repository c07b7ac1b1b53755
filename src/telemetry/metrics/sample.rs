//! Samples the gauges from the server's state at each scrape.

mod process;

use std::sync::atomic::Ordering;

use super::Metrics;
use crate::base::ids::MemberId;
use crate::base::version::{CLUSTER_VERSION, DECKLOG_VERSION, ETCD_VERSION};
use crate::pipeline::consensus::{DiskFault, Handle, Progress};
use crate::pipeline::watch::HubHandle;
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::mvcc::Reader;
use crate::telemetry::{audit, logging};
use crate::wire::etcdserverpb::AlarmType;

/// etcd's feature gates, each with its stage and whether Decklog behaves as if it were enabled. The two gates for
/// corruption checks are not listed, because the `cluster::corruption` module sets their gauges.
const FEATURES: [(&str, &str, bool); 9] = [
    ("AllAlpha", "ALPHA", false),
    ("AllBeta", "BETA", false),
    ("FastLeaseKeepAlive", "BETA", true),
    ("LeaseCheckpoint", "ALPHA", true),
    ("LeaseCheckpointPersist", "ALPHA", true),
    ("PriorityRequest", "ALPHA", false),
    ("SetMemberLocalAddr", "ALPHA", false),
    ("StopGRPCServiceOnDefrag", "ALPHA", false),
    ("TxnModeWriteWithSharedBuffer", "BETA", false),
];

/// The components from which the gauges are sampled. Cheap to clone.
#[derive(Clone)]
pub struct GaugeSources {
    pub member: MemberId,
    pub consensus: Handle,
    pub reader: Reader,
    pub alarms: Alarms,
    pub watches: HubHandle,
    /// The storage quota. `None` means no quota, and is exported as -1.
    pub quota_bytes: Option<u64>,
    pub auth: Auth,
}

impl GaugeSources {
    /// Sets every gauge.
    pub fn take(&self, metrics: &Metrics) {
        self.consensus(metrics);
        metrics.sample_standby(self.consensus.progress());
        self.store(metrics);
        self.watches(metrics);
        memory(metrics);
        let member = format!("{:x}", self.member.0);
        metrics.server_id.with_label_values(&[&member]).set(1);
        metrics.build_info.with_label_values(&[DECKLOG_VERSION]).set(1);
        metrics.server_version.with_label_values(&[ETCD_VERSION]).set(1);
        let minor = CLUSTER_VERSION.rsplit_once('.').map_or(CLUSTER_VERSION, |(minor, _)| minor);
        metrics.cluster_version.with_label_values(&[minor]).set(1);
        metrics.go_version.with_label_values(&["rust"]).set(1);
        metrics.auth_revision.set(i64::try_from(self.auth.now().revision()).unwrap_or(i64::MAX));
        for (name, stage, on) in FEATURES {
            metrics.features.with_label_values(&[name, stage]).set(i64::from(on));
        }
        metrics.alarms.reset();
        for alarm in self.alarms.list(AlarmType::None) {
            let owner = format!("{:x}", alarm.member_id);
            metrics.alarms.with_label_values(&[owner.as_str(), alarm.alarm().as_str_name()]).set(1);
        }
        catch_up(&metrics.dropped_log_lines, logging::dropped_lines());
        metrics.audit_log_failing.set(i64::from(audit::is_failing()));
        process::sample(metrics);
    }

    fn consensus(&self, metrics: &Metrics) {
        let (status, progress) = (self.consensus.status(), self.consensus.progress());
        metrics.has_leader.set(i64::from(status.leader != MemberId(0)));
        metrics.is_leader.set(i64::from(status.is_leader));
        metrics.is_learner.set(i64::from(status.is_learner));
        metrics.proposals_committed.set(signed(status.committed.index.0));
        metrics.proposals_applied.set(signed(status.applied.index.0));
        metrics.proposals_pending.set(signed(progress.pending_proposals()));
        catch_up(&metrics.proposals_failed, progress.failed_proposals());
        catch_up(&metrics.leader_changes, progress.leader_changes());
        catch_up(&metrics.failed_read_indexes, progress.failed_reads());
        catch_up(&metrics.slow_read_indexes, progress.slow_reads());
        catch_up(&metrics.heartbeat_send_failures, progress.failed_heartbeats());
        metrics.log_write_bytes.set(signed(progress.log_bytes()));
        metrics.disk_full.set(i64::from(progress.is_out_of_space()));
        metrics.log_kept_bytes.set(signed(progress.kept_log_bytes()));
        metrics.refuses_clients.set(i64::from(progress.health.is_unhealthy()));
        let current_fault = progress.disk_fault();
        for fault in DiskFault::ALL {
            let gauge = metrics.unfit_to_lead.with_label_values(&fault.labels());
            gauge.set(i64::from(current_fault == Some(fault)));
        }
        let peer_lag = &metrics.peer_lag;
        peer_lag.reset();
        for (peer, entries) in progress.lags() {
            peer_lag.with_label_values(&[format!("{:x}", peer.0)]).set(signed(entries));
        }
    }

    fn store(&self, metrics: &Metrics) {
        let sizes = self.reader.sizes();
        metrics.store_bytes.set(signed(sizes.on_disk));
        metrics.store_bytes_in_use.set(signed(sizes.in_use));
        metrics.quota_bytes.set(self.quota_bytes.map_or(-1, signed));
        metrics.current_revision.set(self.reader.revision().0);
        metrics.compact_revision.set(self.reader.compacted().0);
        metrics.keys.set(signed(self.reader.client_keys()));
        metrics.open_reads.set(signed(self.reader.open_snapshots() as u64));
    }

    fn watches(&self, metrics: &Metrics) {
        let stats = self.watches.stats();
        metrics.watch_streams.set(signed(stats.streams.load(Ordering::Relaxed)));
        metrics.watchers.set(signed(stats.watchers.load(Ordering::Relaxed)));
        metrics.slow_watchers.set(signed(stats.slow_watchers.load(Ordering::Relaxed)));
        metrics.pending_events.set(signed(stats.waiting_batches.load(Ordering::Relaxed)));
        catch_up(&metrics.events, stats.events_sent.load(Ordering::Relaxed));
    }
}

impl Metrics {
    pub(crate) fn sample_standby(&self, progress: &Progress) {
        let lag = progress.is_standby().then(|| progress.standby.lag(progress.now()));
        self.standby.set(i64::from(lag.is_some()));
        self.standby_lag.set(lag.unwrap_or_default().as_secs_f64());
        self.standby_diverged.set(i64::from(progress.standby.has_diverged()));
    }
}

fn memory(metrics: &Metrics) {
    let Some(budget) = metrics.0.budget.get() else { return };
    metrics.memory_limit.set(signed(budget.limit() as u64));
    for pool in budget.usage() {
        metrics.memory_capacity.with_label_values(&[pool.name]).set(signed(pool.capacity as u64));
        metrics.memory_used.with_label_values(&[pool.name]).set(signed(pool.used as u64));
    }
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Advances a counter to `count`, a total that another module maintains.
fn catch_up(counter: &prometheus::IntCounter, count: u64) {
    counter.inc_by(count.saturating_sub(counter.get()));
}
