//! Authentication and permission checks, which run before a read and before a command is proposed. `apply` checks each
//! command again, against the users and roles at that position in the raft log.
//!
//! With authentication disabled, a check only reads a flag. The rest of each check is boxed, so that it does not
//! enlarge the future of every call.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Extensions;
use rand::RngExt;
use rand::distr::Alphabetic;
use tonic::Status;

use super::context::{CallContext, Caller};
use crate::client_error::ClientError;
use crate::pipeline::consensus::Handle;
use crate::state::auth::{
    self, Access, Auth, AuthError, Authorizer, Identity, SessionUse, Tokens, UserDirectory,
};
use crate::state::command::{Command, Kind};
use crate::state::lease::Leases;
use crate::telemetry::audit::AuditedCall;
use crate::telemetry::phases::CallPhase;

/// The number of random letters in a simple token, as in etcd.
const TOKEN_LETTERS: usize = 16;

/// The access rule of an RPC, which specifies who may call it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Any caller, even an unauthenticated one.
    Public,
    /// Any authenticated user. As in etcd, a JWT is accepted even if users or roles have changed since it was issued.
    User,
    /// Only users with the root role.
    Admin,
    /// The permission depends on the request, so the handler checks it.
    ByRequest,
}

/// Authenticates callers and checks their permissions. Cheap to clone.
#[derive(Clone)]
pub struct Guard {
    pub auth: Auth,
    pub leases: Leases,
    pub consensus: Handle,
    pub tokens: Tokens,
    /// Whether the Common Name of a client certificate is accepted as a user name.
    pub accepts_certificate_names: bool,
}

impl Guard {
    /// Identifies the caller. Returns an empty identity if the caller has no credentials, or if authentication is
    /// disabled.
    ///
    /// # Errors
    /// `InvalidToken`.
    pub async fn identify(&self, extensions: &Extensions) -> Result<Identity, AuthError> {
        if !self.auth.is_enabled() {
            return Ok(Identity::default());
        }
        let Some(context) = extensions.get::<CallContext>() else {
            // Requests from the v2 API have no `CallContext`. That API authenticates the caller itself and attaches the
            // identity.
            return Ok(extensions.get::<Identity>().cloned().unwrap_or_default());
        };
        let identity_of =
            |user: &str| Identity { user: user.to_owned(), revision: self.auth.now().revision() };
        let identity = match (&context.token, &self.tokens) {
            (None, _) => {
                Some(self.certificate_name(&context.caller).map_or_else(Identity::default, identity_of))
            }
            (Some(token), Tokens::Jwt(jwt)) => jwt.check(token),
            (Some(token), Tokens::Simple { ttl }) => self.session_user(token, *ttl).await,
        };
        let identity = identity.ok_or(AuthError::InvalidToken)?;
        if let Some(audited) = AuditedCall::of(extensions) {
            audited.set_user(&identity.user);
        }
        Ok(identity)
    }

    /// Returns the user name in the caller's client certificate, if certificate authentication applies and the name is
    /// not empty.
    pub fn certificate_user<'a>(&self, caller: &'a Caller) -> Option<&'a str> {
        self.certificate_name(caller).filter(|name| !name.is_empty())
    }

    /// Returns the Common Name of the caller's certificate, if certificate authentication applies.
    ///
    /// As in etcd, a verified certificate identifies its caller even if the name is empty. No user can have that name,
    /// so the caller cannot access any keys. It can still list the members, which Patroni does before it logs in.
    fn certificate_name<'a>(&self, caller: &'a Caller) -> Option<&'a str> {
        let certificate = caller
            .certificate
            .as_ref()
            .filter(|_| self.accepts_certificate_names && self.auth.is_enabled())?;
        Some(certificate.common_name.as_str())
    }

    async fn session_user(&self, token: &str, ttl: Duration) -> Option<Identity> {
        let find = || self.auth.use_session(token, ttl, Instant::now());
        let found = match find() {
            // Another member may have just issued the token, so catch up with the cluster and look again.
            None if self.consensus.read_barrier().await.is_ok() => find(),
            found => found,
        };
        let SessionUse { identity, announcement } = found?;
        if let Some(announcement) = announcement {
            let consensus = self.consensus.clone();
            tokio::spawn(async move {
                if let Err(error) = consensus.propose(announcement).await {
                    tracing::debug!(%error, "cannot notify the other members that a session is in use");
                }
            });
        }
        Some(identity)
    }

    /// Creates a token for a user whose password has been verified. `identity` holds the auth revision at which it was
    /// verified.
    ///
    /// # Errors
    /// If the login cannot be proposed, users or roles have changed since the verification, or this server has no
    /// signing key.
    pub async fn begin_session(&self, identity: &Identity) -> Result<String, Status> {
        if let Tokens::Jwt(jwt) = &self.tokens {
            let refused = || Status::unknown("auth: token signing attempted with verify-only key");
            return jwt.sign(identity).ok_or_else(refused);
        }
        let letters = rand::rng().sample_iter(Alphabetic).take(TOKEN_LETTERS).map(char::from);
        let token = format!("{}.{}", letters.collect::<String>(), self.consensus.status().committed.index.0);
        let _phase = CallPhase::Consensus.enter();
        self.consensus.propose(identity.clone().login(token.clone())).await.map_err(ClientError::from)?;
        Ok(token)
    }

    /// Checks that the caller satisfies the access rule of an RPC.
    ///
    /// # Errors
    /// The status for the client.
    pub async fn allow(&self, rule: Rule, extensions: &Extensions) -> Result<(), Status> {
        if matches!(rule, Rule::Public | Rule::ByRequest) || !self.auth.is_enabled() {
            return Ok(());
        }
        let check = |users: &UserDirectory, identity: &Identity| match rule {
            Rule::Admin => users.check_admin(identity),
            _ => users.check_identified(identity),
        };
        Box::pin(self.check_with_retry(extensions, check)).await.map(drop)
    }

    /// Checks an RPC's access rule after a read barrier, so that every acknowledged change of users and roles is
    /// visible. Without the barrier, a lagging member would still accept revoked tokens. A write needs this check
    /// unless its user's auth revision is verified when its raft entry is applied.
    pub(crate) async fn check_linearizable(&self, rule: Rule, extensions: &Extensions) -> Result<(), Status> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        let phase = CallPhase::ReadIndex.enter();
        Box::pin(self.consensus.read_barrier()).await.map_err(ClientError::from)?;
        drop(phase);
        self.allow(rule, extensions).await
    }

    /// Identifies the caller and runs `check` against this member's users and roles. If `check` fails, waits for a read
    /// barrier and repeats both steps, so that a newly granted permission takes effect immediately, even on a lagging
    /// member.
    async fn check_with_retry(
        &self,
        extensions: &Extensions,
        check: impl Fn(&UserDirectory, &Identity) -> Result<(), AuthError>,
    ) -> Result<Identity, Status> {
        let identity = self.identify(extensions).await.map_err(ClientError::from)?;
        let Err(refused) = check(&self.auth.now(), &identity) else { return Ok(identity) };
        if self.consensus.read_barrier().await.is_err() {
            return Err(ClientError::from(refused).into());
        }
        let identity = self.identify(extensions).await.map_err(ClientError::from)?;
        check(&self.auth.now(), &identity).map_err(ClientError::from)?;
        Ok(identity)
    }

    /// Checks the caller's permissions for the operation `kind`, and returns a command for the raft log that carries
    /// the caller's identity.
    ///
    /// # Errors
    /// The status for the client.
    pub async fn command(&self, extensions: &Extensions, kind: Kind) -> Result<Command, Status> {
        if !self.auth.is_enabled() {
            return Ok(kind.into());
        }
        let check =
            |users: &UserDirectory, identity: &Identity| auth::check(users, &self.leases, identity, &kind);
        let identity = Box::pin(self.check_with_retry(extensions, check)).await?;
        Ok(identity.command(kind))
    }

    /// Checks whether the caller may read a key or range. For a linearizable read, call this after the read barrier.
    ///
    /// # Errors
    /// `InvalidToken`, and the errors of `UserDirectory::check`.
    pub async fn check_read(
        &self,
        extensions: &Extensions,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), ClientError> {
        self.reading_user(extensions, key, range_end).await.map(drop)
    }

    /// Runs the check of `check_read`, and returns the caller's user name, which is empty while authentication is
    /// disabled.
    pub(super) async fn reading_user(
        &self,
        extensions: &Extensions,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<String, ClientError> {
        if !self.auth.is_enabled() {
            return Ok(String::new());
        }
        Box::pin(async {
            let identity = self.identify(extensions).await?;
            self.auth.now().check(&identity, key, range_end, Access::Read)?;
            Ok(identity.user)
        })
        .await
    }

    /// Checks whether the caller may access all keys in a transaction. For a linearizable read, call this after the
    /// read barrier.
    ///
    /// # Errors
    /// See `check_read`.
    pub async fn check_kind(&self, extensions: &Extensions, kind: &Kind) -> Result<(), ClientError> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        Box::pin(async {
            let identity = self.identify(extensions).await?;
            Ok(auth::check(&self.auth.now(), &self.leases, &identity, kind)?)
        })
        .await
    }

    /// Checks whether the caller may read the keys that are attached to a lease. As in etcd, a user with the root role
    /// passes even with a JWT from an older auth revision.
    pub(crate) async fn check_lease_keys(
        &self,
        extensions: &Extensions,
        keys: &[Bytes],
    ) -> Result<(), Status> {
        let check = |users: &UserDirectory, identity: &Identity| {
            let read = |key| users.check(identity, key, &Bytes::new(), Access::Read);
            users.check_admin(identity).or_else(|_| keys.iter().try_for_each(read))
        };
        Box::pin(self.check_with_retry(extensions, check)).await.map(drop)
    }

    /// Checks that the caller has `access` to every key that is attached to the given leases.
    ///
    /// # Errors
    /// The status for the client.
    pub async fn check_leases(
        &self,
        extensions: &Extensions,
        ids: &[i64],
        access: Access,
    ) -> Result<(), Status> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        let check = |users: &UserDirectory, identity: &Identity| {
            users.check_identified(identity)?;
            let authorizer = Authorizer { users, leases: &self.leases, identity };
            ids.iter().try_for_each(|id| authorizer.check_lease_keys(*id, access))
        };
        Box::pin(self.check_with_retry(extensions, check)).await.map(drop)
    }
}
