//! Connections to the servers under load.

use std::sync::Arc;
use std::time::Duration;

use tonic::Status;

use super::client::{CallSettings, Client};
use crate::net::client::{self, AccessArguments, ChannelOptions, ClientIdentity};
use crate::net::login::log_in;
use crate::tools::terminal;

/// Why the tool could not connect to a server or log in.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Settings(#[from] client::Error),
    #[error("cannot connect: {0}")]
    Connect(#[from] std::io::Error),
    #[error("cannot log in: {0}")]
    LogIn(#[from] Status),
}

/// The servers to benchmark, with the settings and credentials for connecting to them.
#[derive(Clone)]
pub struct TargetServers {
    pub endpoints: Vec<String>,
    pub(super) channel: ChannelOptions,
    identity: Arc<ClientIdentity>,
    call_timeout: Option<Duration>,
}

impl TargetServers {
    pub(super) async fn from_arguments(access: &AccessArguments) -> Result<Self, Error> {
        Ok(Self {
            endpoints: access.servers().await?,
            channel: access.channel()?,
            identity: access.identity(terminal::prompt_password)?.into(),
            call_timeout: access.command_timeout.filter(|time| !time.is_zero()),
        })
    }

    pub(super) fn identity(&self) -> &ClientIdentity {
        &self.identity
    }

    /// Opens `connections` connections, and returns `count` clients that share them.
    ///
    /// # Errors
    /// When a server cannot be reached, or refuses the login.
    pub async fn connect_shared(&self, connections: usize, count: usize) -> Result<Vec<Client>, Error> {
        Ok(self.connect(connections.max(1)).await?.into_iter().cycle().take(count).collect())
    }

    /// Returns `count` clients, each with its own connection. The endpoints are used round-robin, and all clients share
    /// one login.
    ///
    /// # Errors
    /// When a server cannot be reached, or refuses the login.
    pub async fn connect(&self, count: usize) -> Result<Vec<Client>, Error> {
        // Connect with the other tools' gRPC channel first. Unlike the benchmark's own client, it detects a server that
        // does not speak gRPC and suggests a fix.
        let (mut targets, mut first) = (Vec::new(), None);
        for endpoint in self.endpoints.iter().take(count) {
            let target = self.channel.target(endpoint)?;
            first.get_or_insert(self.channel.connect(&target).await?);
            targets.push(target);
        }
        let token = match (self.identity(), &first) {
            (ClientIdentity::User { name, password }, Some(first)) => log_in(first, name, password).await?,
            (ClientIdentity::Token(token), _) => Some(token.clone()),
            _ => None,
        };
        let token = token.and_then(|token| token.to_str().ok()?.parse().ok());
        let mut clients = Vec::new();
        for target in targets.into_iter().cycle().take(count) {
            let (channel, token, call_timeout) = (self.channel.clone(), token.clone(), self.call_timeout);
            clients.push(Client::connect(CallSettings { target, channel, token, call_timeout }).await?);
        }
        Ok(clients)
    }
}
