//! The `applied` lines of the audit log. They report changes whose caller is connected to another member, has
//! disconnected, or is the server itself.

use prost::Message;
use serde::Serialize;

use super::{AuditLog, record};
use crate::base::ids::{LogIndex, MemberId, Revision};
use crate::state::auth::ROOT;
use crate::state::command::{self, Command, CommandResult, Kind, Outcome};
use crate::storage::StoredChange;
use crate::telemetry::subject::CallSubject;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;
use crate::wire::log::auth_change::Kind as AuthKind;

/// The key prefix of the v2 API. That API proposes as root for all its users, so when the apply thread audits a change
/// to these keys, it omits the user root.
const V2_PREFIX: &str = "/v2/";

/// Collects the changes of the batch that the apply thread is applying, and writes their `applied` lines.
pub(crate) struct AppliedChanges {
    pub log: AuditLog,
    member_id: MemberId,
    /// Entries up to this index were already in the raft log at startup, so their lines are marked as `replayed`.
    replayed_through: LogIndex,
    /// The command that is being applied, with its raft index and the member that proposed it. The proposer is 0 for
    /// entries in etcd's format.
    command: Option<(LogIndex, MemberId, Command)>,
    changes: Vec<Change>,
    /// The store's revision after the last applied command.
    revision: Revision,
}

struct Change {
    proposer: MemberId,
    cause: Cause,
    subject: CallSubject,
    effect: Effect,
}

/// The fields of an `applied` line that precede the subject (the keys and IDs that the change affects).
#[derive(Serialize)]
struct Cause {
    call: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    via: Option<String>,
}

/// The fields of an `applied` line that follow the subject (the keys and IDs that the change affects).
#[derive(Serialize)]
struct Effect {
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<i64>,
    /// Whether the change was reapplied at startup. It is then older than this line, and an earlier line may already
    /// report it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    replayed: bool,
}

impl AppliedChanges {
    pub fn new(log: AuditLog, member_id: MemberId, replayed_through: LogIndex) -> Self {
        Self { log, member_id, replayed_through, command: None, changes: Vec::new(), revision: Revision(0) }
    }

    /// Starts a batch. `revision` is the store's revision after the previous batch.
    pub fn begin(&mut self, revision: Revision) {
        self.revision = revision;
    }

    /// Saves a copy of the command that is about to be applied, because applying consumes it. The copy shares the
    /// buffers of its keys and values.
    pub fn save_command(&mut self, index: LogIndex, proposer: MemberId, command: &Command) {
        self.command = Some((index, proposer, command.clone()));
    }

    /// Records the result of the command that was just applied, if it changed keys or was an administrative change.
    pub fn add(&mut self, result: &CommandResult) {
        let Some((index, proposer, command)) = self.command.take() else { return };
        let (Some(kind), Ok(outcome)) = (&command.kind, result) else { return };
        let revision = revision_of(outcome).filter(|revision| *revision > self.revision);
        if revision.is_none() && !is_administration(kind) {
            return;
        }
        self.revision = revision.unwrap_or(self.revision);
        let subject = CallSubject::of_outcome(kind, outcome);
        // Only commands that the leader itself issues are bound to a term, so a revocation with a term is a lease
        // expiry.
        let is_expiry = matches!(kind, Kind::LeaseRevoke(_)) && command.only_in_term != 0;
        let call = if is_expiry { "LeaseExpiry" } else { command::name(&command) };
        let is_v2 = || subject.first_range().is_some_and(|(key, _)| key.starts_with(V2_PREFIX));
        let user = command.requester.map(|by| by.user).filter(|user| user != ROOT || !is_v2());
        let via = (proposer.0 != 0).then(|| format!("{:x}", proposer.0));
        let effect = Effect {
            revision: revision.map(|revision| revision.0),
            replayed: index <= self.replayed_through,
        };
        self.changes.push(Change { proposer, cause: Cause { call, user, via }, subject, effect });
    }

    /// Finishes a batch of applied commands and emits its audit log lines. `stored` holds the batch's key changes in
    /// revision order.
    pub fn end(&mut self, stored: &[StoredChange]) {
        for Change { proposer, cause, mut subject, effect } in self.changes.drain(..) {
            let Some(revision) = effect.revision.map(Revision) else {
                self.log.write(&record("applied", &cause, subject, &effect));
                continue;
            };
            // A lease revocation does not list the keys that it deletes, so take them from the stored changes.
            if !subject.changes_keys {
                let first = stored.partition_point(|stored| stored.at.main < revision);
                let deleted = stored[first..].iter().take_while(|stored| stored.at.main == revision);
                for pair in deleted.filter_map(|stored| KeyValue::decode(stored.pair.clone()).ok()) {
                    subject.add_deleted_key(&pair.key);
                }
            }
            let may_be_claimed = subject.changes_keys && [self.member_id, MemberId(0)].contains(&proposer);
            let lines = record("applied", &cause, subject, &effect);
            if may_be_claimed {
                self.log.0.unclaimed.lock().offer(revision, lines, |lines| self.log.write(lines));
            } else {
                self.log.write(&lines);
            }
        }
    }
}

/// Returns the store's revision after a command, or `None` if that kind of command cannot change keys.
pub(super) fn revision_of(outcome: &Outcome) -> Option<Revision> {
    let header = match outcome {
        Outcome::Put(response) => response.header,
        Outcome::DeleteRange(response) => response.header,
        Outcome::Txn(response) => response.header,
        Outcome::TxnWithUnreadRanges(unread) => unread.0.header,
        Outcome::LeaseRevoke(response) => response.header,
        _ => None,
    };
    header.map(|header| Revision(header.revision))
}

fn is_administration(kind: &Kind) -> bool {
    match kind {
        Kind::Compact(_) | Kind::MemberChange(_) | Kind::Downgrade(_) => true,
        Kind::Alarm(request) => request.action() != AlarmAction::Get,
        Kind::Auth(change) => !matches!(change.kind, Some(AuthKind::Login(_))),
        _ => false,
    }
}

#[cfg(test)]
mod golden_tests;
