//! Members compare their data at a start, periodically, and after compactions: keys by HashKV, and leases, users and
//! roles by their sums. A difference raises the CORRUPT alarm, or stops the member that has it. Owns the times of the
//! checks and their consequences.
//!
//! For keys, only one comparison has consequences: fresh hashes of present data, at equal revision and compaction. A
//! member that cannot give such a hash has no vote. So no delay, restart or older release causes an alarm.
//!
//! A standby has no vote either. It compares itself with the voters, and only its own difference has consequences.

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

/// The default time between the checks of each member, while etcd's members may be present.
const MIXED_INTERVAL: Duration = Duration::from_secs(60);
/// etcd applies no write while it hashes. So larger data is compared by the hashes of compactions, unless
/// `--corrupt-check-time` asks for more.
const MAX_MIXED_BYTES: u64 = 16 << 20;
const AUTHENTICATION_POLL: Duration = Duration::from_secs(1);
/// An alarm names this member if no majority shows which one is wrong, as in etcd.
const WHOLE_CLUSTER: MemberId = MemberId(0);

/// The reason why this member must stop.
#[derive(Debug, thiserror::Error)]
#[error("found data inconsistency with peers: {hashes}; {remedy}")]
pub(crate) struct DataDiffers {
    hashes: String,
    remedy: &'static str,
}

/// The occasion of a comparison.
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

/// The checks of one member.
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
    /// Runs until this member must stop. It must have caught up before. `may_serve` is notified as soon as the check at
    /// the start cannot stop it any more.
    pub async fn run(&self, may_serve: &Notify) -> DataDiffers {
        let CorruptionConfig { at_start, after_compactions, .. } = self.config;
        for (gate, is_on) in [("InitialCorruptCheck", at_start), ("CompactHashCheck", after_compactions)] {
            self.metrics.features.with_label_values(&[gate, "ALPHA"]).set(is_on.into());
        }
        if self.checks_at_startup()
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

    fn checks_at_startup(&self) -> bool {
        if self.is_standby() && self.is_mixed() && !self.is_small() {
            tracing::info!(
                "skipping the hash check at startup, because etcd would pause its writes to hash a large store"
            );
            return false;
        }
        self.config.at_start || self.checks_itself()
    }

    async fn check_periodically(&self) -> DataDiffers {
        if self.config.interval.is_zero() {
            let is_cheap = || self.checks_itself() && self.is_small();
            return self.check_every(MIXED_INTERVAL, is_cheap).await;
        }
        self.check_every(self.config.interval, || self.runs_checks()).await
    }

    /// etcd's versions check rights differently. So entries from a time with authentication may have had other effects.
    async fn check_after_authentication(&self) -> DataDiffers {
        let mut was_on = false;
        let was_disabled = move || {
            let is_on = self.auth.is_enabled();
            std::mem::replace(&mut was_on, is_on) && !is_on && self.is_mixed()
        };
        self.check_every(AUTHENTICATION_POLL, was_disabled).await
    }

    /// Checks after each pause of `interval`, if `is_due`.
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

    /// Compares the present data, and acts on the result. `confirmed` is called once a majority has this member's hash.
    /// Returns whether all members have the same data.
    async fn check(&self, trigger: CheckTrigger, on_majority: impl Fn()) -> Result<bool, DataDiffers> {
        if self.peers_to_compare().is_empty() {
            return Ok(false);
        }
        let are_tables_equal = self.check_tables(trigger).await?;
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

    /// Stops this member, or raises the alarm.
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
            // As in etcd, a member that may be the wrong one does not start.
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

    /// The members to compare this one with.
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

    /// The leader does not check a standby, and in a mixed cluster it may run etcd.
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
