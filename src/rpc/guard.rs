//! Authentication and permission checks, before a read and before a command enters the log. `apply` checks commands
//! again, against the users at that point of the log. With authentication off, a call only reads a flag: the other code
//! is boxed.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Extensions;
use rand::Rng;
use rand::distr::Alphabetic;
use tonic::Status;

use super::context::{CallContext, Caller};
use crate::auth::{self, Access, Auth, AuthError, Authorizer, Identity, Tokens};
use crate::client_error::ClientError;
use crate::command::{AuthChange, Command, Kind};
use crate::consensus::Handle;
use crate::lease::Leases;
use crate::wire::log::{Login, Requester, auth_change::Kind as Change};

/// Random letters in a simple token, as in etcd.
const TOKEN_LETTERS: usize = 16;

/// The callers that may make a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Every caller, also without a user.
    Public,
    /// Every user.
    User,
    /// Users with the role root.
    Admin,
    /// The permission depends on the request, so the handler checks it.
    ByRequest,
}

/// See the module. Cheap to clone.
#[derive(Clone)]
pub struct Guard {
    pub auth: Auth,
    pub leases: Leases,
    pub consensus: Handle,
    pub tokens: Tokens,
    /// Accept the Common Name of a client certificate as a user name.
    pub accepts_certificate_names: bool,
}

impl Guard {
    /// Identifies the caller. The identity is empty without credentials, or with authentication off.
    ///
    /// # Errors
    /// `InvalidToken`.
    pub async fn identify(&self, extensions: &Extensions) -> Result<Identity, AuthError> {
        if !self.auth.is_enabled() {
            return Ok(Identity::default());
        }
        let Some(context) = extensions.get::<CallContext>() else { return Ok(Identity::default()) };
        let found = |user: &str| Identity { user: user.to_owned(), revision: self.auth.now().revision() };
        let Some(token) = &context.token else {
            return Ok(self.certificate_user(&context.caller).map_or_else(Identity::default, found));
        };
        let identity = match &self.tokens {
            Tokens::Jwt(jwt) => jwt.check(token),
            Tokens::Simple { ttl } => self.session_user(token, *ttl).await.map(|user| found(&user)),
        };
        identity.ok_or(AuthError::InvalidToken)
    }

    /// The user that a client's certificate names.
    pub fn certificate_user<'a>(&self, caller: &'a Caller) -> Option<&'a str> {
        let certificate = caller
            .certificate
            .as_ref()
            .filter(|_| self.accepts_certificate_names && self.auth.is_enabled())?;
        Some(certificate.common_name.as_str()).filter(|name| !name.is_empty())
    }

    async fn session_user(&self, token: &str, ttl: Duration) -> Option<String> {
        let find = || self.auth.sessions().find(token, ttl, Instant::now());
        let found = match find() {
            // Another member may have issued the token a moment ago.
            None if self.consensus.read_barrier().await.is_ok() => find(),
            found => found,
        };
        let (user, must_announce) = found?;
        if must_announce {
            // Other members would drop a session that is used only here. They must know it if this member fails.
            let (consensus, login) = (self.consensus.clone(), login(token.to_owned(), user.clone()));
            tokio::spawn(async move {
                if let Err(error) = consensus.propose(login.into()).await {
                    tracing::debug!(%error, "cannot tell the other members that a session is in use");
                }
            });
        }
        Some(user)
    }

    /// Creates a token for a user whose password was correct. `identity` has the auth revision of that check.
    ///
    /// # Errors
    /// When the login cannot be proposed, or this server has no signing key.
    pub async fn begin_session(&self, identity: &Identity) -> Result<String, Status> {
        if let Tokens::Jwt(jwt) = &self.tokens {
            let refused = || Status::unknown("auth: token signing attempted with verify-only key");
            return jwt.sign(identity).ok_or_else(refused);
        }
        let letters = rand::rng().sample_iter(Alphabetic).take(TOKEN_LETTERS).map(char::from);
        let token = format!("{}.{}", letters.collect::<String>(), self.consensus.status().committed.index.0);
        let login = login(token.clone(), identity.user.clone());
        self.consensus.propose(login.into()).await.map_err(ClientError::from)?;
        Ok(token)
    }

    /// Checks the rule of a call.
    ///
    /// # Errors
    /// The status for the client.
    pub async fn allow(&self, rule: Rule, extensions: &Extensions) -> Result<(), Status> {
        if matches!(rule, Rule::Public | Rule::ByRequest) || !self.auth.is_enabled() {
            return Ok(());
        }
        Box::pin(async {
            let identity = self.identify(extensions).await.map_err(ClientError::from)?;
            let check = |users: &auth::UserDirectory| match rule {
                Rule::Admin => users.check_admin(&identity),
                _ => users.check_user(&identity),
            };
            self.check_twice(check).await
        })
        .await
    }

    /// Checks against the users known here. After a refusal it waits for the read barrier and checks again, so that a
    /// new permission counts at once.
    async fn check_twice(
        &self,
        check: impl Fn(&auth::UserDirectory) -> Result<(), AuthError>,
    ) -> Result<(), Status> {
        let Err(refused) = check(&self.auth.now()) else { return Ok(()) };
        if self.consensus.read_barrier().await.is_ok() {
            return Ok(check(&self.auth.now()).map_err(ClientError::from)?);
        }
        Err(ClientError::from(refused).into())
    }

    /// Creates a command for the log, with the identity of the caller.
    ///
    /// # Errors
    /// The status for the client.
    pub async fn command(&self, extensions: &Extensions, kind: Kind) -> Result<Command, Status> {
        if !self.auth.is_enabled() {
            return Ok(kind.into());
        }
        Box::pin(async {
            let identity = self.identify(extensions).await.map_err(ClientError::from)?;
            self.check_twice(|users| auth::check(users, &self.leases, &identity, &kind)).await?;
            let Identity { user, revision } = identity;
            let requester = Some(Box::new(Requester { user, auth_revision: revision }));
            Ok(Command { requester, ..kind.into() })
        })
        .await
    }

    /// Checks whether the caller may read these keys. Call this after the barrier of the read.
    ///
    /// # Errors
    /// `InvalidToken`, and the errors of `UserDirectory::check`.
    pub async fn check_read(
        &self,
        extensions: &Extensions,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), ClientError> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        Box::pin(async {
            let identity = self.identify(extensions).await?;
            Ok(self.auth.now().check(&identity, key, range_end, Access::Read)?)
        })
        .await
    }

    /// Same as `check_read`, for all keys in a transaction.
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

    /// Checks the permission for every key of some leases.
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
        Box::pin(async {
            let identity = self.identify(extensions).await.map_err(ClientError::from)?;
            self.check_twice(|users| {
                let authorizer = Authorizer { users, leases: &self.leases, identity: &identity };
                users.check_user(&identity)?;
                ids.iter().try_for_each(|id| authorizer.lease(*id, access))
            })
            .await
        })
        .await
    }
}

fn login(token: String, user: String) -> Kind {
    Kind::Auth(AuthChange { kind: Some(Change::Login(Login { token, user })) })
}
