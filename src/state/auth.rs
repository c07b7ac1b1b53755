//! Users, roles and permissions. `UserDirectory` is the replicated data, with etcd's rules for changing it. `Auth` is
//! the shared handle that `apply` writes and all other modules read.
//!
//! Passwords and tokens are checked before a command is proposed. Permissions are checked at that point, and again in
//! `apply`.

mod checksum;
mod directory;
mod etcd;
pub mod jwt;
mod name_map;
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

use checksum::AuthHashes;
use jwt::Jwt;

pub use directory::UserDirectory;
pub(crate) use etcd::{grants_empty_range, has_empty_range};
pub use passwords::{PasswordError, Passwords};
pub use permissions::Access;
pub use sessions::Sessions;

/// The name of both the user and the role that have all permissions.
pub const ROOT: &str = "root";

/// The kind of authentication token that a client receives in exchange for its password.
#[derive(Clone)]
pub enum Tokens {
    /// A random token that every member knows. It expires when it is unused for `ttl`.
    Simple {
        ttl: Duration,
    },
    Jwt(Arc<Jwt>),
}

/// The user who made a call, and the auth revision at which that user was authenticated. For an anonymous call, the
/// revision is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    pub revision: u64,
}

/// The users and roles as of the last applied entry, and the token sessions. Cheap to clone; all clones share one
/// state.
#[derive(Clone, Default)]
pub struct Auth {
    directory: Arc<ArcSwap<UserDirectory>>,
    /// Whether authentication is enabled. This copies the flag in `UserDirectory`, and is cheaper to read on every
    /// call.
    is_enabled: Arc<AtomicBool>,
    /// Changed rows of the auth table that `take_rows` has not yet returned for storing. Only `apply` takes this lock.
    rows: Arc<Mutex<Vec<TableWrite>>>,
    sessions: Sessions,
    /// The hashes from which the checksum of `directory` is computed. Only `apply` takes this lock.
    hashes: Arc<Mutex<AuthHashes>>,
    /// Recent checksums of the users and roles. `apply` records them, and the consistency check between members reads
    /// them.
    checksums: Arc<Mutex<RecentChecksums>>,
}

/// The result of successfully validating a simple token.
pub struct SessionUse {
    pub identity: Identity,
    /// A login command that the caller must propose, if one is due. Without it, the other members would expire a
    /// session that is only used on this member.
    pub announcement: Option<Command>,
}

impl Identity {
    /// Builds a command that records this user as its requester.
    pub fn command(self, kind: Kind) -> Command {
        let requester = Requester { user: self.user, auth_revision: self.revision };
        Command { requester: Some(Box::new(requester)), ..kind.into() }
    }

    /// Builds the command that starts or extends a token session. `apply` rejects it if users or roles have changed
    /// since the user was authenticated, because that change may have invalidated the session.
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
        auth.load(Arc::new(UserDirectory::of_store(store)?));
        Ok(auth)
    }

    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    /// Replaces all users and roles.
    fn load(&self, directory: Arc<UserDirectory>) {
        *self.hashes.lock() = AuthHashes::of(&directory);
        self.publish(directory);
    }

    /// Publishes the result of a change that wrote `rows`.
    fn commit(&self, changed: UserDirectory, rows: Vec<TableWrite>) {
        self.hashes.lock().update(&self.directory.load(), &changed, &rows);
        self.rows.lock().extend(rows);
        self.publish(Arc::new(changed));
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

    /// Looks up the user of a simple token, and extends its session. Returns `None` if this member has no such session.
    pub fn use_session(&self, token: &str, ttl: Duration, now: Instant) -> Option<SessionUse> {
        // Read the auth revision before the session. An auth change invalidates sessions before it publishes its
        // revision, so a session that is found afterwards was valid at this revision.
        let revision = self.directory.load().revision();
        let (user, must_announce) = self.sessions.find(token, ttl, now)?;
        let identity = Identity { user, revision };
        let announcement = must_announce.then(|| identity.clone().login(token.to_owned()));
        Some(SessionUse { identity, announcement })
    }

    /// Returns all rows of the auth table, sorted by key.
    pub fn rows(&self) -> Vec<TableWrite> {
        self.directory.load().rows()
    }

    /// Applies a login, or a change to users, roles or the enabled flag, if etcd's rules allow it.
    ///
    /// # Errors
    /// The rule that the change violates. The state is then unchanged.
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
        self.commit(changed, rows);
        Ok(())
    }

    /// Grants a permission to a role exactly as etcd does, for an entry that etcd proposed. Any permission type is
    /// accepted, and a duplicate may be added. See `UserDirectory::grant_as_etcd`.
    pub(crate) fn grant_as_etcd(
        &self,
        request: &pb::AuthRoleGrantPermissionRequest,
    ) -> Result<(), AuthError> {
        let mut changed = UserDirectory::clone(&self.directory.load());
        let rows = changed.grant_as_etcd(&request.name, request.perm.as_ref())?;
        self.commit(changed, rows);
        Ok(())
    }

    /// Replaces all users and roles with those of a received snapshot. No rows need to be written, because the store
    /// received with the snapshot already has them.
    pub fn replace(&self, other: &Self) {
        self.rows.lock().clear();
        let received = other.directory.load_full();
        // The snapshot does not show which sessions the skipped auth changes invalidated, so invalidate all of them.
        if received.revision() != self.directory.load().revision() {
            self.sessions.end_all();
        }
        self.load(received);
    }

    /// Returns the rows of the auth table that have changed since the last call.
    pub fn take_rows(&self) -> Vec<TableWrite> {
        std::mem::take(&mut self.rows.lock())
    }
}

/// Checks that `identity` has the permissions that a command needs. Commands that are only checked before being
/// proposed, such as compactions, always pass.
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
        // Accept a login with auth revision 0. It comes from an earlier Decklog release, which checked the password
        // before proposing the login, but did not record the auth revision of that check.
        Kind::Auth(AuthChange { kind: Some(Change::Login(_)) }) if identity.revision == 0 => Ok(()),
        Kind::Auth(AuthChange { kind: Some(Change::Login(_)) }) => users.check_user(identity),
        Kind::Auth(_) => users.check_admin(identity),
        _ => Ok(()),
    }
}

/// Checks that a user has the permissions that a request needs.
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
        // Revoking a lease deletes all its keys. Attaching a key to a lease therefore requires write access to all of
        // the lease's keys.
        self.lease(put.lease, Access::Write)?;
        if put.prev_kv { self.keys(&put.key, &no_range_end, Access::Read) } else { Ok(()) }
    }

    fn delete(&self, delete: &pb::DeleteRangeRequest) -> Result<(), AuthError> {
        self.keys(&delete.key, &delete.range_end, Access::Write)?;
        if delete.prev_kv { self.keys(&delete.key, &delete.range_end, Access::Read) } else { Ok(()) }
    }

    /// Checks a transaction's compares and both of its branches, including the one that will not run.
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

    /// Checks that the user is authenticated at the current auth revision, and may access every key attached to a
    /// lease.
    ///
    /// # Errors
    /// See `check`.
    pub fn lease(&self, id: i64, access: Access) -> Result<(), AuthError> {
        self.users.check_user(self.identity)?;
        self.check_lease_keys(id, access)
    }

    /// Checks that the user may access every key attached to a lease. Unlike `lease`, it rejects an outdated auth
    /// revision only if there is a key to check, and never for an administrator.
    pub(crate) fn check_lease_keys(&self, id: i64, access: Access) -> Result<(), AuthError> {
        if id == 0 || self.users.check_admin(self.identity).is_ok() {
            return Ok(());
        }
        self.leases.keys(LeaseId(id)).iter().try_for_each(|key| self.keys(key, &Bytes::new(), access))
    }
}

#[cfg(test)]
mod tests;
