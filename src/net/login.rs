//! Logs in to a server, for the command-line tools. The flags are those of etcdctl.

use clap::Args;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::net::tls::TlsArguments;
use crate::wire::etcdserverpb::AuthenticateRequest;
use crate::wire::etcdserverpb::auth_client::AuthClient;

const NOT_ENABLED: &str = "authentication is not enabled";

#[derive(Args, Clone, Default)]
pub struct UserArguments {
    /// User name. Append :PASSWORD unless --password is set.
    #[arg(long, env = "ETCDCTL_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    pub user: Option<String>,
    /// Password for --user.
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true, help_heading = TlsArguments::HELP_HEADING)]
    pub password: Option<String>,
}

/// Omits the fields, so that the password can never appear in log output.
impl std::fmt::Debug for UserArguments {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UserArguments").finish_non_exhaustive()
    }
}

/// An authentication token, as sent in a call's gRPC metadata.
pub type Token = MetadataValue<Ascii>;

impl UserArguments {
    /// Returns the user name and the password, or `None` if no user is set.
    pub fn split(&self) -> Option<(&str, &str)> {
        let user = self.user.as_deref().filter(|user| !user.is_empty())?;
        match self.password.as_deref().filter(|password| !password.is_empty()) {
            Some(password) => Some((user, password)),
            None => Some(user.split_once(':').unwrap_or((user, ""))),
        }
    }
}

/// Logs in, and returns the token. Returns `None` if authentication is not enabled, in which case calls need no token.
///
/// # Errors
/// The error of the server.
pub async fn log_in(server: &Channel, name: &str, password: &str) -> Result<Option<Token>, Status> {
    send_login(
        server,
        Request::new(AuthenticateRequest { name: name.to_owned(), password: password.to_owned() }),
    )
    .await
}

/// Sends a prepared `Authenticate` request, which may carry extra headers. Returns the token, or `None` if
/// authentication is not enabled.
pub(super) async fn send_login(
    server: &Channel,
    request: Request<AuthenticateRequest>,
) -> Result<Option<Token>, Status> {
    let response = match AuthClient::new(server.clone()).authenticate(request).await {
        Err(status) if status.message().ends_with(NOT_ENABLED) => return Ok(None),
        response => response?,
    };
    response
        .into_inner()
        .token
        .parse()
        .map(Some)
        .map_err(|_no_header| Status::internal("the server returned an invalid token"))
}

/// Wraps a message in a request that carries the token, if there is one.
pub fn with_token<T>(message: T, token: Option<&Token>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    request
}
