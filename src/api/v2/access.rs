//! Authenticates the user of a v2 request and checks its permissions, which are the v3 permissions on the keys that
//! store the node.
//!
//! A write also reads and creates the parents of its node, for which the user needs no permission. The v3 calls
//! therefore run as root, but with the auth revision of the user's login, so `apply` rejects them if users or roles
//! have changed since.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::request::Parts;
use tonic::{Request, Status};

use super::V2Api;
use super::error::{INSUFFICIENT_CREDENTIALS, V2Error, V2Fault};
use super::node::{KEYS, NodePath};
use super::passwords::PasswordDigest;
use crate::api::rpc::Caller;
use crate::base::budget::Account;
use crate::client_error::ClientError;
use crate::state::auth::{Access, Identity, ROOT, UserDirectory};
use crate::telemetry::audit::AuditedCall;

/// An authenticated v2 caller. Its identity is empty while authentication is disabled.
#[derive(Clone)]
pub(super) struct V2User {
    identity: Identity,
    users: Arc<UserDirectory>,
    /// Attached to the v3 calls that run as root, so that their audit log lines show the real user.
    audited: Option<AuditedCall>,
    /// The connection's memory account, which is charged for `wait=true` requests and for v3 writes.
    pub account: Account,
}

/// Whether a user may access a path if it is a file, and if it is a directory. The two are stored under different v3
/// keys.
#[derive(Clone, Copy)]
pub(super) struct NodePermissions {
    file: bool,
    directory: bool,
}

impl V2Api {
    /// Authenticates the caller of a v2 request. As in etcd, a password takes precedence over the client certificate.
    pub(super) async fn log_in(&self, head: &Parts, caller: &Caller) -> Result<V2User, Status> {
        let (guard, audited) = (&self.auth.guard, AuditedCall::of(&head.extensions).cloned());
        let (users, account) = (guard.auth.now(), Account::of(&head.extensions).clone());
        if !users.is_enabled() {
            return Ok(V2User { identity: Identity::default(), users, audited, account });
        }
        let (user, password) = match head.headers.get(AUTHORIZATION) {
            Some(header) => {
                let (user, password) = parse_basic_auth(header.as_bytes()).ok_or(ClientError::AuthFailed)?;
                (user, Some(password))
            }
            None => (guard.certificate_user(caller).ok_or(ClientError::UserEmpty)?.to_owned(), None),
        };
        audited.iter().for_each(|audited| audited.claim_user(&user));
        // Catch up first, because a lagging member would still accept an old password.
        self.barrier().await?;
        let users = guard.auth.now();
        let known = users.user(&user).ok_or(ClientError::AuthFailed)?;
        if let Some(password) = password {
            if known.options.is_some_and(|options| options.no_password) {
                return Err(ClientError::AuthFailed.into());
            }
            let (accepted, digest) = (&self.passwords, PasswordDigest::new(&password, &known.password));
            if !accepted.confirm(&user, &digest, users.revision()) {
                self.auth.check_password(&users, &user, &password, &caller.to_string()).await?;
                accepted.insert(&user, digest, users.revision());
            }
        }
        audited.iter().for_each(|audited| audited.set_user(&user));
        Ok(V2User { identity: Identity { user, revision: users.revision() }, users, audited, account })
    }

    /// Checks that users and roles have not changed since `user` logged in, and that authentication has not been
    /// enabled since. Otherwise, a read could use permissions that have been revoked.
    pub(super) fn check_login(&self, user: &V2User) -> Result<(), ClientError> {
        Ok(self.auth.guard.auth.now().check_user(&user.identity)?)
    }

    /// Returns a root user for the server's internal requests.
    pub(super) fn internal_user(&self) -> V2User {
        let users = self.auth.guard.auth.now();
        V2User {
            identity: Identity { user: ROOT.to_owned(), revision: users.revision() },
            users,
            audited: None,
            account: Account::internal().clone(),
        }
    }

    pub(super) async fn barrier(&self) -> Result<(), Status> {
        Ok(self.kv.consensus.read_barrier().await.map_err(ClientError::from)?)
    }
}

impl V2User {
    /// Makes later checks use `users` instead of the users and roles at the time of the login.
    pub fn refresh(&mut self, users: Arc<UserDirectory>) {
        self.identity.revision = users.revision();
        self.users = users;
    }

    pub fn may_read(&self, path: &NodePath) -> Result<NodePermissions, V2Error> {
        self.permissions(path, &[Access::Read])
    }

    /// Checks the permissions for changing a node. The response shows the previous value, so the user needs both read
    /// and write access.
    pub fn may_change(&self, path: &NodePath) -> Result<NodePermissions, V2Error> {
        self.permissions(path, &[Access::Read, Access::Write])
    }

    fn permissions(&self, path: &NodePath, needed: &[Access]) -> Result<NodePermissions, V2Error> {
        let allows = |(key, end): (Bytes, Bytes)| {
            needed.iter().all(|access| self.users.check(&self.identity, &key, &end, *access).is_ok())
        };
        let permissions = NodePermissions {
            file: allows((path.file_key(), Bytes::new())),
            directory: allows(path.subtree(KEYS)),
        };
        if permissions.file || permissions.directory {
            Ok(permissions)
        } else {
            Err(V2Fault::Unauthorized.of(INSUFFICIENT_CREDENTIALS))
        }
    }

    /// Builds a v3 request that runs with the user's own permissions.
    pub fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.identity.clone());
        request.extensions_mut().insert(self.account.clone());
        request
    }

    /// Builds a v3 request that runs as root. The caller must already have checked the user's permissions.
    pub fn root_request<M>(&self, message: M) -> Request<M> {
        let mut request = self.request(message);
        request.extensions_mut().insert(Identity { user: ROOT.to_owned(), revision: self.identity.revision });
        if let Some(audited) = &self.audited {
            request.extensions_mut().insert(audited.clone());
        }
        request
    }
}

impl NodePermissions {
    pub fn allows(self, is_dir: bool) -> bool {
        if is_dir { self.directory } else { self.file }
    }

    pub fn check(self, is_dir: bool) -> Result<(), V2Error> {
        if self.allows(is_dir) { Ok(()) } else { Err(V2Fault::Unauthorized.of(INSUFFICIENT_CREDENTIALS)) }
    }
}

/// Parses the user name and password from an HTTP Basic `Authorization` header.
fn parse_basic_auth(header: &[u8]) -> Option<(String, String)> {
    let (_, encoded) =
        header.split_at_checked(6).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"basic "))?;
    let text = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
    text.split_once(':').map(|(user, password)| (user.to_owned(), password.to_owned()))
}
