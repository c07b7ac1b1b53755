//! The `call` lines of the audit log. If the audit log is enabled, each request carries an `AuditedCall` in its
//! extensions. Writes that a lock or the v2 API makes on a client's behalf are thereby attributed to that client's user
//! and address.

use std::sync::Arc;

use bytes::Bytes;
use http::Extensions;
use parking_lot::Mutex;
use prost::Message;
use serde::Serialize;
use tonic::Status;

use super::applied::revision_of;
use super::ending::{AuditResult, CallEnding};
use super::{AuditLog, record};
use crate::base::ids::Revision;
use crate::state::command::{Command, Kind, Outcome};
use crate::telemetry::subject::{CallSubject, shortened};
use crate::wire::etcdserverpb::AlarmRequest;
use crate::wire::etcdserverpb::alarm_request::AlarmAction;

/// The read-only methods, which are recorded only if reads are audited or the call is denied. Snapshot is deliberately
/// not listed, because it exports all data.
const READS: &[&str] = &[
    "Range",
    "RangeStream",
    "LeaseTimeToLive",
    "LeaseLeases",
    "MemberList",
    "Status",
    "Hash",
    "HashKV",
    "AuthStatus",
    "UserGet",
    "UserList",
    "RoleGet",
    "RoleList",
    "Leader",
    "Observe",
    "MoveStatus",
    "GetSize",
    "Space",
    "Load",
    "Search",
    "Decode",
    "PrefixQuotas",
    "MemberStatuses",
];
/// The methods that are recorded only when denied: health checks, and streams whose messages are audited individually.
const ROUTINE: [&str; 4] = ["Check", "List", "Watch", "LeaseKeepAlive"];

/// When a call gets an audit log line: always, only if reads are audited, or only if it is denied. A denied call gets a
/// line at every level.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuditLevel {
    Always,
    WithReads,
    Refusals,
}

/// Which call was made, through which API, and by which client.
#[derive(Serialize)]
pub(crate) struct CallOrigin {
    /// `grpc`, `json`, `v2`, `http` or `peer`.
    pub api: &'static str,
    pub call: String,
    pub address: String,
    /// The Common Name of the client's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Whether authentication was enabled when the call started, and applies to the port on which it arrived.
    #[serde(skip)]
    pub needs_login: bool,
}

/// The audit state of a call while the services handle it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AuditedCall(Arc<Inner>);

struct Inner {
    log: AuditLog,
    origin: CallOrigin,
    /// Locked, because tasks that the call spawned share this state and may outlive the call.
    state: Mutex<CallState>,
}

#[derive(Default)]
struct CallState {
    user: Option<String>,
    /// Whether `user` is only the name that the client sent, and its password has not been verified yet.
    is_claim: bool,
    subject: Option<CallSubject>,
    /// The result of the call's latest write, which gets its own line. `Unknown` while that write is in flight.
    write: Option<AuditResult>,
}

/// The fields of a `call` line that precede the subject (the keys and IDs that the call refers to).
#[derive(Serialize)]
struct Sender<'a> {
    #[serde(flatten)]
    origin: &'a CallOrigin,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    claimed_user: Option<String>,
}

/// The fields of a `call` line that follow the subject (the keys and IDs that the call refers to).
#[derive(Serialize)]
struct Effect<'a> {
    #[serde(flatten)]
    ending: CallEnding<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<i64>,
}

/// Audits one proposed write. If it is dropped before `end` is called, the result is recorded as unknown.
pub(crate) struct AuditedWrite(Option<Box<OpenWrite>>);

struct OpenWrite {
    call: AuditedCall,
    kind: Kind,
    ticket: u64,
}

impl AuditLevel {
    /// Returns the audit level of a gRPC method. A Txn or Alarm call whose request `message` was not read counts as a
    /// write.
    pub fn of(method: &str, message: Option<&Bytes>) -> Self {
        let is_read = match (method, message) {
            _ if ROUTINE.contains(&method) => return Self::Refusals,
            ("Txn", Some(message)) => !CallSubject::of_request(method, message).changes_keys,
            ("Alarm", Some(message)) => {
                AlarmRequest::decode(message.clone()).is_ok_and(|alarm| alarm.action() == AlarmAction::Get)
            }
            _ => READS.contains(&method),
        };
        if is_read { Self::WithReads } else { Self::Always }
    }
}

impl AuditedCall {
    pub fn begin(log: &AuditLog, origin: CallOrigin) -> Self {
        Self(Arc::new(Inner { log: log.clone(), origin, state: Mutex::default() }))
    }

    /// Returns the audit state of a request, or `None` if the audit log is disabled or the request is internal.
    #[inline]
    pub fn of(extensions: &Extensions) -> Option<&Self> {
        extensions.get()
    }

    /// Records the user who has been authenticated by a password, token or certificate.
    pub fn set_user(&self, user: &str) {
        let mut state = self.0.state.lock();
        (state.user, state.is_claim) = (user_name(user), false);
    }

    /// Records the user name of a login that has not been verified yet. Any client can send any name.
    pub fn claim_user(&self, user: &str) {
        let mut state = self.0.state.lock();
        (state.user, state.is_claim) = (user_name(user), true);
    }

    pub fn has_user(&self) -> bool {
        self.0.state.lock().user.is_some()
    }

    /// Sets the subject (the keys and IDs to log) for a call whose request the front end does not read before passing
    /// it to its handler.
    pub fn set_subject(&self, subject: CallSubject) {
        self.0.state.lock().subject = Some(subject);
    }

    /// Returns whether the call needs a line of its own, in addition to the lines of its writes.
    pub fn needs_line(&self, ending: CallEnding<'_>, level: impl FnOnce() -> AuditLevel) -> bool {
        let write = self.0.state.lock().write;
        match (write, ending.result) {
            // The write that this call proposed has its own audit log line. Add another only if the call failed after
            // the write succeeded, for example because a lock's lease expired or an election's Proclaim came too late.
            (Some(write), result) => {
                write == AuditResult::Ok && matches!(result, AuditResult::Denied | AuditResult::Failed)
            }
            (None, AuditResult::Denied) => true,
            (None, _) => match level() {
                AuditLevel::Always => true,
                AuditLevel::WithReads => self.0.log.0.logs_reads,
                AuditLevel::Refusals => false,
            },
        }
    }

    /// Writes a line for a finished call or stream message, if its result and `level` require one.
    pub fn record(&self, level: AuditLevel, ending: CallEnding<'_>, subject: impl FnOnce() -> CallSubject) {
        if self.needs_line(ending, || level) {
            self.write_line(ending, subject());
        }
    }

    /// Writes the call's audit log line. Keys and IDs that were stored with `set_subject` take precedence over those in
    /// `subject`.
    pub fn write_line(&self, ending: CallEnding<'_>, subject: CallSubject) {
        let named = self.0.state.lock().subject.clone();
        self.write(ending, named.unwrap_or(subject), None);
    }

    fn write(&self, mut ending: CallEnding<'_>, subject: CallSubject, revision: Option<Revision>) {
        let Inner { log, origin, state } = &*self.0;
        let (user, is_claim, has_proposed) = {
            let state = state.lock();
            (state.user.clone(), state.is_claim, state.write.is_some())
        };
        let has_login = user.is_some() && !is_claim;
        let (user, claimed_user) =
            if is_claim && ending.result != AuditResult::Denied { (None, user) } else { (user, None) };
        // A request has no effect until its password is accepted, so report `failed` instead of `unknown`.
        if is_claim && ending.result == AuditResult::Unknown {
            ending.result = AuditResult::Failed;
        }
        let is_unauthenticated = origin.needs_login && !has_login;
        let may_have_effect = match ending.result {
            AuditResult::Ok => !is_unauthenticated || revision.is_some(),
            AuditResult::Unknown => !is_unauthenticated && (has_login || has_proposed),
            AuditResult::Denied | AuditResult::Failed => false,
        };
        let sender = Sender { origin, user, claimed_user };
        let effect = Effect { ending, revision: revision.map(|revision| revision.0) };
        let lines = |subject| record("call", &sender, subject, &effect);
        match (may_have_effect, has_login) {
            (true, _) => log.write(&lines(subject)),
            (false, true) => log.write_optional(&lines(subject.brief()), &origin.address),
            (false, false) => log.write_limited(&lines(subject.brief()), &origin.address),
        }
    }
}

impl AuditedWrite {
    /// Starts auditing a write. Call this just before the command is proposed.
    #[inline]
    pub fn begin(extensions: &Extensions, command: &Command) -> Self {
        Self(AuditedCall::of(extensions).and_then(|call| OpenWrite::begin(call, command)))
    }

    #[inline]
    pub fn end<T>(mut self, result: &Result<(Outcome, T), Status>) {
        let Some(write) = self.0.take() else { return };
        match result {
            Ok((outcome, _)) => write.end(CallEnding::OK, Some(outcome)),
            Err(status) => write.end(CallEnding::of_error(status), None),
        }
    }
}

impl Drop for AuditedWrite {
    #[inline]
    fn drop(&mut self) {
        if let Some(write) = &self.0 {
            write.end(CallEnding::CANCELLED, None);
        }
    }
}

impl OpenWrite {
    fn begin(call: &AuditedCall, command: &Command) -> Option<Box<Self>> {
        let kind = command.kind.clone()?;
        call.0.state.lock().write = Some(AuditResult::Unknown);
        let ticket = call.0.log.0.unclaimed.lock().begin();
        Some(Box::new(Self { call: call.clone(), kind, ticket }))
    }

    fn end(&self, ending: CallEnding<'_>, outcome: Option<&Outcome>) {
        let subject = match outcome {
            Some(outcome) => CallSubject::of_outcome(&self.kind, outcome),
            None => CallSubject::of_command(&self.kind),
        };
        let revision = outcome.and_then(revision_of).filter(|_| subject.changes_keys);
        let Inner { log, state, .. } = &*self.call.0;
        state.lock().write = Some(ending.result);
        self.call.write(ending, subject, revision);
        log.0.unclaimed.lock().end(self.ticket, revision, |line| log.write(line));
    }
}

fn user_name(user: &str) -> Option<String> {
    Some(shortened(user).to_owned()).filter(|user| !user.is_empty())
}

#[cfg(test)]
mod golden_tests;
