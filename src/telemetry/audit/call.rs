//! The `call` lines. With an audit log, each request has an `AuditedCall` among its extensions. So the writes that a
//! lock or the v2 API makes for a client keep that client's name and address.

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

/// The methods that change nothing. All others are always recorded; so is Snapshot, which hands out all data.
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
    "Space",
    "Load",
    "Search",
    "PrefixQuotas",
    "MemberStatuses",
];
/// The methods for health checks, and streams whose messages are recorded one by one.
const ROUTINE: [&str; 4] = ["Check", "List", "Watch", "LeaseKeepAlive"];

/// The calls of a kind that get a line. A refusal gets one at every level.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuditLevel {
    Always,
    WithReads,
    Refusals,
}

/// The source of a call.
#[derive(Serialize)]
pub(crate) struct CallOrigin {
    /// `grpc`, `json`, `v2`, `http` or `peer`.
    pub api: &'static str,
    pub call: String,
    pub address: String,
    /// The Common Name of the client's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Authentication was on when the call began, and applies to its port.
    #[serde(skip)]
    pub needs_login: bool,
}

/// A call on its way through the services. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AuditedCall(Arc<Inner>);

struct Inner {
    log: AuditLog,
    origin: CallOrigin,
    /// Behind a lock, because tasks of the call may outlive it.
    state: Mutex<CallState>,
}

#[derive(Default)]
struct CallState {
    user: Option<String>,
    /// The client has named the user, and its password is not accepted yet.
    is_claim: bool,
    subject: Option<CallSubject>,
    /// The result of the last write, which has a line of its own. `Unknown` while it is open.
    write: Option<AuditResult>,
}

/// The fields of a line before its subject.
#[derive(Serialize)]
struct Sender<'a> {
    #[serde(flatten)]
    origin: &'a CallOrigin,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    claimed_user: Option<String>,
}

/// The fields of a line behind its subject.
#[derive(Serialize)]
struct Effect<'a> {
    #[serde(flatten)]
    ending: CallEnding<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<i64>,
}

/// A proposed change of keys. If it is dropped before its end, its outcome is recorded as unknown.
pub(crate) struct AuditedWrite(Option<Box<OpenWrite>>);

struct OpenWrite {
    call: AuditedCall,
    kind: Kind,
    ticket: u64,
}

impl AuditLevel {
    /// The level of a gRPC method. A request that was not read counts as a write.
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

    /// `None` without an audit log, and for the server's own requests.
    #[inline]
    pub fn of(extensions: &Extensions) -> Option<&Self> {
        extensions.get()
    }

    /// Names the user that a password, a token or a certificate has proven.
    pub fn set_user(&self, user: &str) {
        let mut state = self.0.state.lock();
        (state.user, state.is_claim) = (user_name(user), false);
    }

    /// Names the user of a login that has not succeeded yet. Any client can send any name.
    pub fn claim_user(&self, user: &str) {
        let mut state = self.0.state.lock();
        (state.user, state.is_claim) = (user_name(user), true);
    }

    pub fn has_user(&self) -> bool {
        self.0.state.lock().user.is_some()
    }

    /// Names the subject of a call whose request the dispatcher does not read.
    pub fn set_subject(&self, subject: CallSubject) {
        self.0.state.lock().subject = Some(subject);
    }

    /// Whether the call needs a line, in addition to those of its writes.
    pub fn needs_line(&self, ending: CallEnding<'_>, level: impl FnOnce() -> AuditLevel) -> bool {
        let write = self.0.state.lock().write;
        match (write, ending.result) {
            // A call may fail after its write: a lock whose lease expires, or a proclamation that is too late.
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

    /// Records the end of a call or of a message in a stream, if it needs a line.
    pub fn record(&self, level: AuditLevel, ending: CallEnding<'_>, subject: impl FnOnce() -> CallSubject) {
        if self.needs_line(ending, || level) {
            self.write_line(ending, subject());
        }
    }

    /// Writes the line. A subject that a service has named replaces this one.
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
        // A request does nothing before its password is accepted.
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
    /// Call this just before the command is proposed.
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
