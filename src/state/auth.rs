//! Users, roles and permissions. `UserDirectory` is replicated data with etcd's rules. `Auth` is the shared state that
//! `apply` writes and all other modules read.
//! Passwords and tokens are checked before a command enters the log. Permissions are checked there and again in
//! `apply`.

mod checksum;
mod directory;
mod etcd;
pub mod jwt;
mod passwords;
mod permissions;
mod sessions;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::base::ids::LeaseId;
use crate::base::recent_checksums::RecentChecksums;
pub use crate::state::command::AuthError;
use crate::state::command::{AuthChange, Command, Kind};
use crate::state::lease::Leases;
use crate::storage::{Error, Store, TableWrite};
use crate::wire::etcdserverpb as pb;
use crate::wire::etcdserverpb::request_op::Request as Operation;
use crate::wire::log::auth_change::Kind as Change;
use crate::wire::log::{Login, Requester};

use jwt::Jwt;

pub use directory::UserDirectory;
pub(crate) use etcd::{grants_empty_range, has_empty_range};
pub use passwords::{PasswordError, Passwords};
pub use permissions::Access;
pub use sessions::Sessions;

/// The user and the role that have all permissions.
pub const ROOT: &str = "root";

/// The kind of token that a client gets for its password.
#[derive(Clone)]
pub enum Tokens {
    /// A random token that every member knows. It expires when it is unused for `ttl`.
    Simple {
        ttl: Duration,
    },
    Jwt(Arc<Jwt>),
}

/// The user of a call, and the auth revision at which the user was identified. Without a user the revision is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    pub revision: u64,
}

/// The applied users and roles. Cheap to clone; all clones share one state.
#[derive(Clone, Default)]
pub struct Auth {
    directory: Arc<ArcSwap<UserDirectory>>,
    /// A copy of the directory's flag, because every call reads it.
    is_enabled: Arc<AtomicBool>,
    /// Changed rows that `take_rows` has not returned yet. Only `apply` locks this.
    rows: Arc<Mutex<Vec<TableWrite>>>,
    sessions: Sessions,
    /// `apply` writes them, and the checks among members read them.
    checksums: Arc<Mutex<RecentChecksums>>,
}

/// The result of a check of a simple token.
pub struct SessionUse {
    pub identity: Identity,
    /// A command that the caller must propose. Other members would drop a session that is used only here.
    pub announcement: Option<Command>,
}

impl Identity {
    /// A command of this user for the log.
    pub fn command(self, kind: Kind) -> Command {
        let requester = Requester { user: self.user, auth_revision: self.revision };
        Command { requester: Some(Box::new(requester)), ..kind.into() }
    }

    /// The command that begins or extends a session. `apply` refuses it if users or roles have changed since this
    /// identification, because the change may have ended the session.
    pub fn login(self, token: String) -> Command {
        let login = Change::Login(Login { token, user: self.user.clone() });
        self.command(Kind::Auth(AuthChange { kind: Some(login) }))
    }
}

impl Auth {
    /// # Errors
    /// A disk error, or an invalid row.
    pub fn recover(store: &dyn Store) -> Result<Self, Error> {
        let auth = Self::default();
        auth.publish(Arc::new(UserDirectory::of_store(store)?));
        Ok(auth)
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    fn publish(&self, directory: Arc<UserDirectory>) {
        let is_enabled = directory.is_enabled();
        self.directory.store(directory);
        self.is_enabled.store(is_enabled, Ordering::Release);
    }

    pub fn now(&self) -> Arc<UserDirectory> {
        self.directory.load_full()
    }

    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Identifies the user of a simple token, and extends its session. `None` if this member has no such session.
    pub fn use_session(&self, token: &str, ttl: Duration, now: Instant) -> Option<SessionUse> {
        // A change ends its sessions before it publishes its revision. So the revision is read first: a session that is
        // found afterwards was alive at that revision.
        let revision = self.directory.load().revision();
        let (user, must_announce) = self.sessions.find(token, ttl, now)?;
        let identity = Identity { user, revision };
        let announcement = must_announce.then(|| identity.clone().login(token.to_owned()));
        Some(SessionUse { identity, announcement })
    }

    /// Every row, sorted.
    pub fn rows(&self) -> Vec<TableWrite> {
        self.directory.load().rows()
    }

    /// Applies a change if the rules allow it.
    ///
    /// # Errors
    /// The violated rule. Nothing is changed then.
    pub fn apply(&self, change: AuthChange) -> Result<(), AuthError> {
        let Some(change) = change.kind else { return Err(AuthError::InvalidManagement) };
        let current = self.directory.load();
        if let Change::Login(login) = change {
            if !current.is_enabled() {
                return Err(AuthError::NotEnabled);
            }
            current.user(&login.user).ok_or(AuthError::Failed)?;
            self.sessions.begin(login.token, login.user);
            return Ok(());
        }
        let mut changed = UserDirectory::clone(&current);
        let rows = changed.apply(&change)?;
        match &change {
            Change::Disable(_) => self.sessions.end_all(),
            Change::UserDelete(pb::AuthUserDeleteRequest { name })
            | Change::ChangePassword(pb::AuthUserChangePasswordRequest { name, .. }) => {
                self.sessions.end_all_of(name);
            }
            _ => {}
        }
        self.rows.lock().extend(rows);
        self.publish(Arc::new(changed));
        Ok(())
    }

    /// See `UserDirectory::grant_as_etcd`.
    pub(crate) fn grant_as_etcd(
        &self,
        request: &pb::AuthRoleGrantPermissionRequest,
    ) -> Result<(), AuthError> {
        let mut changed = UserDirectory::clone(&self.directory.load());
        let rows = changed.grant_as_etcd(&request.name, request.perm.as_ref())?;
        self.rows.lock().extend(rows);
        self.publish(Arc::new(changed));
        Ok(())
    }

    /// Replaces all users and roles by those of a received snapshot, which the store already has.
    pub fn replace(&self, other: &Self) {
        self.rows.lock().clear();
        let received = other.directory.load_full();
        // A snapshot does not tell which sessions the skipped changes have ended.
        if received.revision() != self.directory.load().revision() {
            self.sessions.end_all();
        }
        self.publish(received);
    }

    /// The rows that have changed since the last call.
    pub fn take_rows(&self) -> Vec<TableWrite> {
        std::mem::take(&mut self.rows.lock())
    }
}

/// Checks the permissions that a command needs. Some commands are only checked before they enter the log: they pass
/// here.
///
/// # Errors
/// `UserEmpty`, `OldRevision`, `PermissionDenied`; `UserNotFound` for a change of users or roles.
pub fn check(
    users: &UserDirectory,
    leases: &Leases,
    identity: &Identity,
    kind: &Kind,
) -> Result<(), AuthError> {
    if !users.is_enabled() {
        return Ok(());
    }
    let authorizer = Authorizer { users, leases, identity };
    match kind {
        Kind::Put(put) => authorizer.put(put),
        Kind::DeleteRange(delete) => authorizer.delete(delete),
        Kind::Txn(txn) => authorizer.txn(txn),
        Kind::LeaseRevoke(revoke) => authorizer.lease(revoke.id, Access::Write),
        // The password was checked before the login entered the log. Earlier releases do not say at which revision.
        Kind::Auth(AuthChange { kind: Some(Change::Login(_)) }) if identity.revision == 0 => Ok(()),
        Kind::Auth(AuthChange { kind: Some(Change::Login(_)) }) => users.check_user(identity),
        Kind::Auth(_) => users.check_admin(identity),
        _ => Ok(()),
    }
}

/// Checks the permissions that a request needs.
pub struct Authorizer<'a> {
    pub users: &'a UserDirectory,
    pub leases: &'a Leases,
    pub identity: &'a Identity,
}

impl Authorizer<'_> {
    fn keys(&self, key: &Bytes, range_end: &Bytes, access: Access) -> Result<(), AuthError> {
        self.users.check(self.identity, key, range_end, access)
    }

    fn put(&self, put: &pb::PutRequest) -> Result<(), AuthError> {
        let no_range_end = Bytes::new();
        self.keys(&put.key, &no_range_end, Access::Write)?;
        // Revoking a lease deletes all its keys. Attaching a key therefore needs write access to all of them.
        self.lease(put.lease, Access::Write)?;
        if put.prev_kv { self.keys(&put.key, &no_range_end, Access::Read) } else { Ok(()) }
    }

    fn delete(&self, delete: &pb::DeleteRangeRequest) -> Result<(), AuthError> {
        self.keys(&delete.key, &delete.range_end, Access::Write)?;
        if delete.prev_kv { self.keys(&delete.key, &delete.range_end, Access::Read) } else { Ok(()) }
    }

    /// Checks both branches, including the one that will not run.
    fn txn(&self, txn: &pb::TxnRequest) -> Result<(), AuthError> {
        for compare in &txn.compare {
            self.keys(&compare.key, &compare.range_end, Access::Read)?;
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Operation::RequestRange(range)) => {
                    self.keys(&range.key, &range.range_end, Access::Read)?
                }
                Some(Operation::RequestPut(put)) => self.put(put)?,
                Some(Operation::RequestDeleteRange(delete)) => self.delete(delete)?,
                Some(Operation::RequestTxn(inner)) => self.txn(inner)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Checks access to every key of a lease.
    ///
    /// # Errors
    /// See `check`.
    pub fn lease(&self, id: i64, access: Access) -> Result<(), AuthError> {
        self.users.check_user(self.identity)?;
        self.check_lease_keys(id, access)
    }

    /// Same as `lease`, but an old revision matters only if there is a key to check.
    pub(crate) fn check_lease_keys(&self, id: i64, access: Access) -> Result<(), AuthError> {
        if id == 0 || self.users.check_admin(self.identity).is_ok() {
            return Ok(());
        }
        self.leases.keys(LeaseId(id)).iter().try_for_each(|key| self.keys(key, &Bytes::new(), access))
    }
}

#[cfg(test)]
mod tests;
