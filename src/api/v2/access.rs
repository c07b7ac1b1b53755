//! The user of a request, and its rights. These are v3's rights for the keys of the node.
//! A write also reads and creates the parents of its node, which the user need not own. So the v3 calls run as root,
//! but with the auth revision of the login. `apply` refuses them if users or roles have changed since.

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
use crate::api::rpc::Caller;
use crate::base::budget::Account;
use crate::client_error::ClientError;
use crate::state::auth::{Access, Identity, ROOT, UserDirectory};
use crate::telemetry::audit::AuditedCall;

/// A caller that has logged in. Its identity is empty while authentication is off.
pub(super) struct V2User {
    identity: Identity,
    users: Arc<UserDirectory>,
    /// It names the real user in the audit lines of the v3 calls.
    audited: Option<AuditedCall>,
    /// It is charged for waits, and for the v3 calls that write.
    pub account: Account,
}

/// The kinds of node that a user may read or change at one path.
#[derive(Clone, Copy)]
pub(super) struct NodePermissions {
    file: bool,
    directory: bool,
}

impl V2Api {
    /// As in etcd, a password overrides the client certificate.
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
        // A lagging member would accept an old password.
        self.barrier().await?;
        let users = guard.auth.now();
        let known = users.user(&user).ok_or(ClientError::AuthFailed)?;
        if let Some(password) = password {
            if known.options.is_some_and(|options| options.no_password) {
                return Err(ClientError::AuthFailed.into());
            }
            self.auth.check_password(&users, &user, &password, &caller.to_string()).await?;
        }
        audited.iter().for_each(|audited| audited.set_user(&user));
        Ok(V2User { identity: Identity { user, revision: users.revision() }, users, audited, account })
    }

    /// The user for the server's own work.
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
    pub fn may_read(&self, path: &NodePath) -> Result<NodePermissions, V2Error> {
        self.permissions(path, &[Access::Read])
    }

    /// The answer to a change shows the previous value, so it needs both rights.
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

    /// A v3 request with the user's own rights.
    pub fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.identity.clone());
        request.extensions_mut().insert(self.account.clone());
        request
    }

    /// A v3 request with all rights. The caller has checked those of the user.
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

/// The user and the password of HTTP's Basic scheme.
fn parse_basic_auth(header: &[u8]) -> Option<(String, String)> {
    let (_, encoded) =
        header.split_at_checked(6).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"basic "))?;
    let text = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
    text.split_once(':').map(|(user, password)| (user.to_owned(), password.to_owned()))
}
