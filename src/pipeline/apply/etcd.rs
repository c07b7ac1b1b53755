//! Applies raft log entries that are in etcd's format. An entry that etcd proposed must have the effect that etcd
//! reported to its client, even where Decklog's own rules are stricter.
//!
//! If etcd's patch versions treat an entry differently, the etcd versions that this member has seen decide. If they do
//! not settle it, the entry is *ambiguous*, and the member stops without applying it.

use super::{Applier, Error, Failure, header, txn};
use crate::base::ids::{LeaseId, LogPosition, MemberId};
use crate::state::auth::{self, Authorizer, Identity};
use crate::state::command::etcd::{EtcdPatch, Proposer};
use crate::state::command::{
    self, AuthChange, AuthError, Command, Kind, MemberChange, Outcome, Rejection, UndecodableEntry,
};
use crate::state::lease::{MAX_TTL, MISSING_TTL};
use crate::state::mvcc::TxnPath;
use crate::storage::EtcdVersions;
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::AlarmType::{Corrupt, Nospace};
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::log::auth_change::Kind as Change;
use crate::wire::log::member_change::Kind as MemberKind;

/// Settings that affect how etcd members apply an entry, but that are not recorded in the entry.
#[derive(Default)]
pub(crate) struct EtcdSettings {
    /// The etcd versions that this member has seen.
    pub versions: Option<EtcdVersions>,
    /// The minimum lease TTL in seconds, to which etcd raises shorter grants.
    pub min_lease_ttl: i64,
    /// This member's `--max-learners`. `None` if the member list is not needed, as in `decklog rescue`. Entries with an
    /// uncertain effect on the member list then do not stop `apply`.
    pub max_learners: Option<usize>,
}

#[derive(Default)]
pub(super) struct EtcdRules {
    settings: EtcdSettings,
    /// Whether permission checks are off. etcd up to 3.5 skips them after an alarm is raised: see
    /// `EtcdPatch::enforces_one_alarm`.
    skips_permissions: bool,
    has_reported_v2: bool,
}

impl Applier {
    /// Checks whether the effect of an etcd entry may depend on etcd's patch version, or on anything other than the
    /// stored state. False positives are possible. The entry may already have been applied.
    pub(crate) fn may_be_ambiguous(&self, data: &bytes::Bytes) -> bool {
        let users = self.tables.auth.now();
        let has_alarm = !self.tables.alarms.list(pb::AlarmType::None).is_empty();
        let is_nested = |operation: &Request| matches!(operation, Request::RequestTxn(_));
        let has_prev_kv_or_lease = |operation: &Request| matches!(operation, Request::RequestPut(put) if put.prev_kv || put.lease != 0);
        let is_suspect = |Command { kind, requester, .. }: &Command| match (kind, requester) {
            _ if has_alarm => true,
            (Some(Kind::Alarm(alarm)), _) => alarm.action() != AlarmAction::Get,
            (Some(Kind::Txn(txn)), _) if command::etcd::any_operation(txn, &is_nested) => true,
            (Some(Kind::Txn(txn)), Some(_)) => {
                command::etcd::any_operation(txn, &has_prev_kv_or_lease) || auth::has_empty_range(txn)
            }
            (Some(Kind::LeaseRevoke(_)), Some(by)) => by.auth_revision < users.revision(),
            (Some(Kind::MemberChange(change)), _) => {
                matches!(&change.kind, Some(MemberKind::Add(member)) if member.is_learner)
            }
            (kind, _) => kind.as_ref().is_some_and(auth::grants_empty_range),
        };
        command::decode(0, data).ok().is_none_or(|batch| batch.commands.iter().any(is_suspect))
    }

    pub(crate) fn with_etcd(mut self, settings: EtcdSettings) -> Self {
        self.etcd.settings = settings;
        self
    }

    /// Handles an entry that may be a write to etcd's v2 store, which Decklog ignores. Logs a warning for the first
    /// such write.
    pub(super) fn report_v2_write(&mut self, data: &bytes::Bytes) {
        let is_write = command::etcd::v2_write(data).is_some_and(|write| write.method != "SYNC");
        if is_write && !self.etcd.has_reported_v2 {
            self.etcd.has_reported_v2 = true;
            tracing::warn!(
                "a client wrote to the v2 API of etcd; Decklog does not store this data, so it will be lost with \
                 the last etcd member"
            );
        }
    }

    /// Executes the command of an entry in etcd's format. The outer error means that the entry is ambiguous: the effect
    /// that it had in etcd cannot be determined. The state is then unchanged.
    pub(super) fn apply_etcd_command(
        &mut self,
        position: LogPosition,
        proposer: Proposer,
        command: Command,
    ) -> Result<Result<Outcome, Failure>, Error> {
        // An entry proposed in etcd's format may be applied after the migration from etcd is finalized. Decklog's own
        // rules then apply.
        let Some(bounds) = self.tables.members.now().mixed().map(EtcdPatch::bounds) else {
            return Ok(self.command(command));
        };
        let Command { kind: Some(kind), requester, .. } = command else {
            return Ok(Err(Rejection::UnknownCommand.into()));
        };
        self.check_members(position, &kind, bounds[0])?;
        let identity = requester.map(|by| Identity { user: by.user, revision: by.auth_revision });
        let identity = identity.unwrap_or_default();
        let checked = match proposer {
            Proposer::Decklog => self.check_enforced_alarms(&kind, true).and_then(|()| {
                Ok(auth::check(&self.tables.auth.now(), &self.tables.leases, &identity, &kind)?)
            }),
            Proposer::Etcd => self.check_across_versions(position, &kind, &identity, bounds)?,
        };
        Ok(checked.map_err(Failure::from).and_then(|()| self.execute_as_etcd(kind, proposer, bounds[1])))
    }

    /// Runs etcd's alarm and permission checks, and returns the result on which all candidate etcd versions agree. The
    /// candidates are `oldest..=newest` or, if those two disagree, the versions that this member has seen. Fails if
    /// etcd's result cannot be determined.
    fn check_across_versions(
        &self,
        position: LogPosition,
        kind: &Kind,
        identity: &Identity,
        [oldest, newest]: [EtcdPatch; 2],
    ) -> Result<Result<(), Rejection>, Error> {
        let ambiguous =
            |reason: &str| UndecodableEntry::OfEtcd { index: position.index.0, reason: reason.to_owned() };
        let check = |etcd| self.check_as_etcd(kind, identity, etcd);
        if let Kind::Txn(txn) = kind
            && self.checks_permissions()
            && auth::has_empty_range(txn)
            // etcd's result for an empty range depends on the user's permission interval tree, but an anonymous request
            // has no such tree.
            && !identity.user.is_empty()
            && self.tables.auth.now().check_admin(identity).is_err()
            && check(oldest).is_ok()
        {
            return Err(ambiguous(
                "only etcd knows whether its user may access an empty range; let etcd apply the entry and stop \
                 etcd cleanly, or replace this member. Mixed clusters require authentication to be off",
            )
            .into());
        }
        let verdict = check(newest);
        if check(oldest).is_ok() == verdict.is_ok() {
            return Ok(verdict);
        }
        let seen = self.etcd.settings.versions.as_ref().map(EtcdVersions::list).transpose();
        let seen = seen.map_err(|error| {
            ambiguous(&format!("the etcd versions cannot be read: {error}; check the disk"))
        })?;
        let seen = seen.into_iter().flatten().map(|(minor, patch)| EtcdPatch { minor, patch });
        let mut verdicts = seen.filter(|etcd| (oldest..=newest).contains(etcd)).map(check);
        match verdicts.next() {
            Some(first) if verdicts.all(|other| other.is_ok() == first.is_ok()) => Ok(first),
            _ => Err(ambiguous(
                "some patch versions of etcd accept its request while others refuse it; specify the version with \
                 decklog import --etcd-version X.Y.Z DIR, or let etcd apply the entry and stop etcd cleanly",
            )
            .into()),
        }
    }

    /// Fails if this member's list of members may differ from etcd's, because this member would then compute the wrong
    /// quorum.
    ///
    /// An entry that adds a second learner does not include etcd's `--max-learners`. If this member's flag allows the
    /// learner, the entry is ambiguous. Otherwise, the learner is rejected. If etcd accepted it, the mistake is
    /// detected when the learner publishes its attributes. etcd also stops on the attributes of an unknown member.
    fn check_members(&self, position: LogPosition, kind: &Kind, oldest: EtcdPatch) -> Result<(), Error> {
        let (Some(limit), members) = (self.etcd.settings.max_learners, self.tables.members.now()) else {
            return Ok(());
        };
        let needs_more_learners = |change: &MemberChange| {
            members.check(change) == Err(Rejection::TooManyLearners)
                && members.check(&MemberChange { max_learners: Some(limit as u64), ..change.clone() }).is_ok()
        };
        let is_unknown = |id| !members.contains(MemberId(id)) && !members.is_removed(MemberId(id));
        let reason = match kind {
            Kind::MemberChange(change) if oldest.has_max_learners() && needs_more_learners(change) => {
                "it adds a second learner, which depends on --max-learners. If etcd has refused the learner, start \
                 with --max-learners=1. Otherwise let etcd apply it first, after decklog export if Decklog has taken \
                 over, or replace this member with one that runs etcd"
                    .to_owned()
            }
            Kind::MemberAttributes(request) if is_unknown(request.member_id) => format!(
                "it refers to the unknown member {:x}, so the local member list is wrong. etcd probably has a \
                 higher --max-learners, and has accepted a second learner. A restart does not help: replace this \
                 member with one that runs etcd, and take that over when no learner is left",
                request.member_id
            ),
            _ => return Ok(()),
        };
        Err(UndecodableEntry::OfEtcd { index: position.index.0, reason }.into())
    }

    fn check_as_etcd(&self, kind: &Kind, identity: &Identity, etcd: EtcdPatch) -> Result<(), Rejection> {
        self.check_enforced_alarms(kind, etcd.counts_nested_puts())?;
        if self.checks_permissions() {
            let users = self.tables.auth.now();
            Authorizer { users: &users, leases: &self.tables.leases, identity }.check_as_etcd(kind, etcd)?;
        }
        if etcd.refuses_empty_permissions() && auth::grants_empty_range(kind) {
            return Err(AuthError::InvalidManagement.into());
        }
        Ok(())
    }

    fn checks_permissions(&self) -> bool {
        self.tables.auth.is_enabled() && !self.etcd.skips_permissions
    }

    fn check_enforced_alarms(&self, kind: &Kind, counts_nested_puts: bool) -> Result<(), Rejection> {
        if super::changes_data(kind) && self.tables.alarms.is_enforced(Corrupt) {
            return Err(Rejection::Corrupt);
        }
        let needs_space = match kind {
            Kind::Put(_) | Kind::LeaseGrant(_) => true,
            Kind::Txn(request) if counts_nested_puts => txn::has_put(request),
            Kind::Txn(request) => command::etcd::has_top_level_put(request),
            _ => false,
        };
        if needs_space && self.tables.alarms.is_enforced(Nospace) { Err(Rejection::NoSpace) } else { Ok(()) }
    }

    fn execute_as_etcd(
        &mut self,
        kind: Kind,
        proposer: Proposer,
        etcd: EtcdPatch,
    ) -> Result<Outcome, Failure> {
        match kind {
            Kind::Put(put) if self.is_missing_lease(put.lease) => Err(Rejection::LeaseNotFound.into()),
            Kind::LeaseRevoke(revoke) if self.is_missing_lease(revoke.id) => {
                Err(Rejection::LeaseNotFound.into())
            }
            Kind::Txn(txn) => {
                self.check_missing_leases(&txn)?;
                self.txn(&txn)
            }
            Kind::LeaseGrant(pb::LeaseGrantRequest { id, ttl }) => {
                // Decklog raises a short TTL before proposing the grant, while etcd raises it when applying the entry.
                let min_ttl = if proposer == Proposer::Etcd { self.etcd.settings.min_lease_ttl } else { 0 };
                self.grant_as_etcd(id, ttl.max(min_ttl))
            }
            Kind::Alarm(request) if etcd.enforces_one_alarm() => Ok(self.replace_alarm(&request)),
            Kind::Auth(AuthChange { kind: Some(Change::GrantPermission(request)) })
                if proposer == Proposer::Etcd =>
            {
                self.tables.auth.grant_as_etcd(&request).map_err(Rejection::Auth)?;
                self.tables.auth.record_checksum(self.current_entry());
                Ok(Outcome::Auth)
            }
            kind => self.execute(kind),
        }
    }

    /// Checks whether a lease is only a placeholder that Decklog created for keys whose lease does not exist in etcd.
    fn is_missing_lease(&self, lease: i64) -> bool {
        lease != 0 && self.tables.leases.granted_ttl(LeaseId(lease)) == Some(MISSING_TTL)
    }

    fn check_missing_leases(&mut self, txn: &pb::TxnRequest) -> Result<(), Failure> {
        let uses_missing_lease = |operation: &Request| matches!(operation, Request::RequestPut(put) if self.is_missing_lease(put.lease));
        if !command::etcd::any_operation(txn, &uses_missing_lease) {
            return Ok(());
        }
        let path = TxnPath::choose(&self.keyspace.write(), txn)?;
        let mut unvisited = vec![&path];
        while let Some(path) = unvisited.pop() {
            for (operation, nested) in &path.operations {
                if matches!(&operation.request, Some(Request::RequestPut(put)) if self.is_missing_lease(put.lease))
                {
                    return Err(Rejection::LeaseNotFound.into());
                }
                unvisited.extend(nested);
            }
        }
        Ok(())
    }

    /// Grants a lease. If keys already refer to the ID although etcd has no such lease, Decklog holds a placeholder
    /// lease for them. The grant then succeeds and takes over those keys, as etcd does at its next restart.
    fn grant_as_etcd(&mut self, id: i64, ttl: i64) -> Result<Outcome, Failure> {
        let (leases, lease) = (&self.tables.leases, LeaseId(id));
        let keys =
            if self.is_missing_lease(id) && ttl <= MAX_TTL { leases.revoke(lease)? } else { Vec::new() };
        let ttl = leases.grant(lease, ttl)?;
        leases.record_checksum(self.current_entry());
        keys.iter().for_each(|key| leases.attach(key, lease));
        let header = Some(header(self.keyspace.revision()));
        Ok(Outcome::LeaseGrant(pb::LeaseGrantResponse { header, id, ttl, error: String::new() }))
    }

    /// Applies an alarm request as etcd does up to 3.5, where raising or clearing one alarm type suspends the other.
    /// See `EtcdPatch::enforces_one_alarm`.
    fn replace_alarm(&mut self, request: &pb::AlarmRequest) -> Outcome {
        let kind = request.alarm();
        let was_active = self.tables.alarms.is_active(kind);
        let response = self.alarm(request);
        if self.tables.alarms.is_active(kind) != was_active {
            self.etcd.skips_permissions = !was_active;
            self.rows.extend(self.tables.alarms.suspend(if kind == Corrupt { Nospace } else { Corrupt }));
        }
        Outcome::Alarm(response)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::{LogIndex, Term};
    use crate::pipeline::apply::Unobserved;
    use crate::state::ReplicatedState;
    use crate::state::members::Membership;
    use crate::storage::MemoryStore;

    /// Applies two etcd entries that each add a learner, and returns the resulting number of learners.
    fn add_two_learners(version: &str, max_learners: usize) -> Result<usize, String> {
        let (state, _) = ReplicatedState::recover(Arc::new(MemoryStore::new())).expect("the store is empty");
        let member = |id, is_learner| pb::Member { id, is_learner, ..pb::Member::default() };
        let members = state.tables.members.clone();
        members.replace(Membership::new(vec![member(9, false)]).with_mixed(Some(version.to_owned())));
        let settings = EtcdSettings { max_learners: Some(max_learners), ..EtcdSettings::default() };
        let mut applier = Applier::new(state, LogPosition::default()).with_etcd(settings);
        for id in [1, 2] {
            let change = MemberChange {
                kind: Some(MemberKind::Add(member(id, true))),
                max_learners: None,
                rejoins: false,
            };
            let entry = command::etcd::encode_entry(Kind::MemberChange(change).into(), id)
                .expect("etcd has this command");
            let position = LogPosition { index: LogIndex(id), term: Term(1) };
            applier.apply(position, &entry, &mut Unobserved).map_err(|error| error.to_string())?;
        }
        Ok(members.now().learners().len())
    }

    #[test]
    fn a_learner_that_etcd_may_accept_is_never_dropped() {
        assert_eq!([add_two_learners("3.5.0", 2), add_two_learners("3.6.0", 1)], [Ok(1), Ok(1)]);
        let stopped = add_two_learners("3.6.0", 2).expect_err("the entry is in doubt");
        assert!(
            stopped.starts_with("cannot apply log entry 2: ") && stopped.contains("--max-learners"),
            "{stopped}"
        );
    }
}
