//! Detects diverged data by comparing members at startup, periodically, and after compactions. Keys are compared by
//! HashKV, and leases, users and roles (the *tables*) by checksums. A difference raises the CORRUPT alarm or stops the
//! member that differs. This file schedules the checks and acts on their results.
//!
//! Each member's hash counts as a *vote*. For keys, only fresh hashes of the current data, at the same revision and
//! compaction revision, can have consequences. A member that cannot provide such a hash has no vote, so a delay, a
//! restart or an older release never causes an alarm.
//!
//! A standby (a permanent learner) has no vote either. It compares itself with the voters, and acts only if it is the
//! one that differs.

mod compactions;
mod comparison;
pub(crate) mod route;
mod tables;

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use crate::base::ids::{ClusterId, MemberId};
use crate::config::CorruptionConfig;
use crate::net::Tls;
use crate::pipeline::consensus::Handle;
use crate::state::alarm::Alarms;
use crate::state::auth::Auth;
use crate::state::command::Kind;
use crate::state::lease::Leases;
use crate::state::members::Members;
use crate::state::mvcc::Reader;
use crate::telemetry::metrics::Metrics;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::etcdserverpb::{AlarmRequest, AlarmType, Member};
use comparison::{Comparison, Subject, VoteResult};
pub(crate) use tables::TableSums;

/// Interval between the corruption checks that a standby (a permanent learner), or a member of a mixed etcd/Decklog
/// cluster, runs if `--corrupt-check-time` is not set.
const MIXED_INTERVAL: Duration = Duration::from_secs(60);
/// Largest store that is hashed every minute by default, in a mixed etcd/Decklog cluster or by a permanent learner.
/// Hashing reads all data, and etcd applies no writes meanwhile. Larger stores are therefore compared only at startup
/// and by their compaction hashes, unless `--corrupt-check-time` is set.
const MAX_MIXED_BYTES: u64 = 16 << 20;
const AUTHENTICATION_POLL: Duration = Duration::from_secs(1);
/// The member ID in a CORRUPT alarm if no majority shows which member is wrong, as in etcd.
const WHOLE_CLUSTER: MemberId = MemberId(0);

/// This member's data differs from that of its peers, so it must stop.
#[derive(Debug, thiserror::Error)]
#[error("found data inconsistency with peers: {hashes}; {remedy}")]
pub(crate) struct DataDiffers {
    hashes: String,
    remedy: &'static str,
}

/// The event that started a corruption check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckTrigger {
    Startup,
    Periodic,
    Compaction,
}

impl CheckTrigger {
    fn name(self) -> &'static str {
        match self {
            Self::Startup => "start",
            Self::Periodic => "periodic",
            Self::Compaction => "compaction",
        }
    }
}

/// Runs the corruption checks of one member.
pub(crate) struct CorruptionChecks {
    pub config: CorruptionConfig,
    pub cluster: ClusterId,
    pub local_id: MemberId,
    pub consensus: Handle,
    pub reader: Reader,
    pub members: Members,
    pub alarms: Alarms,
    pub auth: Auth,
    pub leases: Leases,
    pub tls: Tls,
    pub metrics: Metrics,
}

impl CorruptionChecks {
    /// Runs all corruption checks, and returns only if this member must stop. Call this after the member has caught up.
    /// `may_serve` is notified as soon as the startup check can no longer stop the member.
    pub async fn run(&self, may_serve: &Notify) -> DataDiffers {
        let CorruptionConfig { at_start, after_compactions, .. } = self.config;
        for (gate, is_on) in [("InitialCorruptCheck", at_start), ("CompactHashCheck", after_compactions)] {
            self.metrics.features.with_label_values(&[gate, "ALPHA"]).set(is_on.into());
        }
        if (at_start || self.checks_itself())
            && let Err(differs) = self.check(CheckTrigger::Startup, || may_serve.notify_one()).await
        {
            return differs;
        }
        may_serve.notify_one();
        tokio::select! {
            differs = self.check_periodically() => differs,
            differs = self.check_after_authentication() => differs,
            differs = self.check_compactions() => differs,
        }
    }

    async fn check_periodically(&self) -> DataDiffers {
        if self.config.interval.is_zero() {
            let is_cheap = || self.checks_itself() && self.is_small();
            return self.check_every(MIXED_INTERVAL, is_cheap).await;
        }
        self.check_every(self.config.interval, || self.runs_checks()).await
    }

    /// Runs a corruption check whenever authentication is turned off in a mixed etcd/Decklog cluster. etcd versions
    /// check permissions differently, so entries applied while it was enabled may have had different effects on
    /// different members.
    async fn check_after_authentication(&self) -> DataDiffers {
        let mut was_on = false;
        let was_disabled = move || {
            let is_on = self.auth.is_enabled();
            std::mem::replace(&mut was_on, is_on) && !is_on && self.is_mixed()
        };
        self.check_every(AUTHENTICATION_POLL, was_disabled).await
    }

    /// Runs a corruption check after each `interval` at which `is_due` returns true. Returns only if this member must
    /// stop.
    async fn check_every(&self, interval: Duration, mut is_due: impl FnMut() -> bool) -> DataDiffers {
        loop {
            sleep(interval).await;
            if is_due()
                && let Err(differs) = self.check(CheckTrigger::Periodic, || ()).await
            {
                return differs;
            }
        }
    }

    /// Compares the members' current data, and acts on the result. Calls `on_majority` once a majority has reported
    /// this member's hash. Returns `true` only if all members were compared and have the same data.
    async fn check(&self, trigger: CheckTrigger, on_majority: impl Fn()) -> Result<bool, DataDiffers> {
        if self.peers_to_compare().is_empty() {
            return Ok(false);
        }
        let are_tables_equal = self.check_tables(trigger).await? == tables::TableCheck::NoDifference;
        let comparison = match self.compare(on_majority).await {
            Ok(comparison) => comparison,
            Err(error) => {
                tracing::warn!(check = trigger.name(), %error, "cannot compare the data of the members");
                self.count_check(trigger, "incomplete");
                return Ok(false);
            }
        };
        if comparison.result() != VoteResult::Equal {
            return self.act_on_difference(trigger, &comparison).await.map(|()| false);
        }
        if are_tables_equal {
            self.report_equal(trigger, &comparison);
        }
        Ok(are_tables_equal && comparison.skipped.is_empty())
    }

    /// Handles a comparison that found different data: returns an error if this member must stop, and otherwise raises
    /// the CORRUPT alarm. A standby (a permanent learner) raises no alarm.
    async fn act_on_difference(
        &self,
        trigger: CheckTrigger,
        comparison: &Comparison,
    ) -> Result<(), DataDiffers> {
        let suspects = match comparison.result() {
            VoteResult::Equal => return Ok(()),
            VoteResult::Outvoted(members) => members,
            VoteResult::NoMajority => vec![WHOLE_CLUSTER],
        };
        self.count_check(trigger, "different");
        let (check, hashes) = (trigger.name(), comparison.to_string());
        tracing::error!(check, hashes, "the members have different data");
        let is_outvoted = suspects.contains(&self.local_id);
        if self.is_standby() {
            let remedy = "replace this standby; see docs/standby.md#if-its-data-diverges";
            return if is_outvoted { Err(DataDiffers { hashes, remedy }) } else { Ok(()) };
        }
        let must_stop = match self.is_mixed() {
            true => is_outvoted,
            // As in etcd, a member does not start if its data may be the wrong one.
            false => trigger == CheckTrigger::Startup && (is_outvoted || suspects == [WHOLE_CLUSTER]),
        };
        if must_stop {
            let remedy = match comparison.subject {
                Subject::Keys(_) => {
                    "compare the members with etcdctl endpoint hashkv --cluster, and replace the one that differs"
                }
                Subject::Tables(_) => "replace the member whose checksums differ from those of the majority",
            };
            return Err(DataDiffers { hashes, remedy });
        }
        for member in suspects {
            self.raise_alarm(member).await;
        }
        Ok(())
    }

    fn report_equal(&self, trigger: CheckTrigger, comparison: &Comparison) {
        let (check, revision, members) =
            (trigger.name(), comparison.subject.revision(), comparison.votes.len());
        if comparison.skipped.is_empty() {
            self.count_check(trigger, "equal");
            tracing::info!(check, revision, members, "all members have the same data");
        } else {
            self.count_check(trigger, "incomplete");
            let skipped = comparison.skipped.join("; ");
            tracing::info!(
                check,
                revision,
                members,
                skipped,
                "the data of some members could not be compared"
            );
        }
    }

    async fn raise_alarm(&self, member: MemberId) {
        if self.alarms.list(AlarmType::Corrupt).iter().any(|alarm| alarm.member_id == member.0) {
            return;
        }
        let (action, alarm) = (AlarmAction::Activate.into(), AlarmType::Corrupt.into());
        let request = AlarmRequest { action, member_id: member.0, alarm };
        if let Err(error) = self.consensus.propose(Kind::Alarm(request).into()).await {
            tracing::warn!(%error, "cannot raise the CORRUPT alarm");
        }
    }

    fn count_check(&self, trigger: CheckTrigger, result: &str) {
        self.metrics.corruption_checks.with_label_values(&[trigger.name(), result]).inc();
    }

    /// Returns the members to compare with: the voters if this member is a standby (a permanent learner), and otherwise
    /// all other members except standbys.
    fn peers_to_compare(&self) -> Vec<Member> {
        let is_compared =
            |member: &Member| if self.is_standby() { !member.is_learner } else { !member.is_standby() };
        self.members
            .list()
            .into_iter()
            .filter(|member| member.id != self.local_id.0 && is_compared(member))
            .collect()
    }

    fn runs_checks(&self) -> bool {
        self.checks_itself() || self.consensus.status().is_leader
    }

    /// Returns whether this member runs corruption checks even as a follower. The leader does not check a standby (a
    /// permanent learner), and in a mixed etcd/Decklog cluster the leader may run etcd.
    fn checks_itself(&self) -> bool {
        self.is_mixed() || self.is_standby()
    }

    fn is_standby(&self) -> bool {
        self.consensus.progress().is_standby()
    }

    fn is_small(&self) -> bool {
        self.reader.sizes().in_use <= MAX_MIXED_BYTES
    }

    fn is_mixed(&self) -> bool {
        self.members.now().mixed().is_some()
    }
}
