//! Connects the client to the first reachable endpoint, and logs in there.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::readiness::NotReadyError;
use super::{ClientIdentity, ClientSession, EtcdClient, RETRY_DELAY, leader};
use crate::net::login;
use crate::wire::etcdserverpb::AuthenticateRequest;

/// How long a connection attempt runs alone before the next endpoint is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

impl EtcdClient {
    /// Returns the current session, or waits until an endpoint is reachable and logs in there. If the login fails,
    /// returns the endpoint's index and the error.
    pub(super) async fn wait_for_session(&self) -> Result<ClientSession, (usize, Status)> {
        if let Some(session) = self.state.lock().session.clone() {
            return Ok(session);
        }
        let mut found = pin!(self.first_reachable(|index| async move {
            loop {
                if let Some(channel) = self.dial(index).await {
                    return Some(channel);
                }
                sleep(RETRY_DELAY).await;
            }
        }));
        let mut reported = String::new();
        let found = loop {
            if let Ok(found) = timeout(REPORT_INTERVAL, &mut found).await {
                break found;
            }
            // Warn about the endpoints' connection failures. Without a call timeout, nothing else shows why the command
            // hangs.
            if self.call_timeout.is_none() && reported != self.failures() {
                reported = self.failures();
                for failure in reported.lines() {
                    tracing::warn!("{}; still trying", failure.trim_start());
                }
            }
        };
        let (index, channel) = found.expect("the attempts end only with a channel");
        self.log_in(index, channel).await.map_err(|status| (index, status))
    }

    /// Dials the endpoints at intervals of `HEAD_START`, without waiting for earlier attempts to fail. Returns the
    /// index and channel of the first endpoint that connects.
    pub(super) async fn first_reachable<F>(&self, dial: impl Fn(usize) -> F) -> Option<(usize, Channel)>
    where
        F: Future<Output = Option<Channel>>,
    {
        let (first, count) = (self.state.lock().first, self.endpoints.len());
        let attempts = (0..count).map(|offset| {
            let index = (first + offset) % count;
            let dialed = dial(index);
            Box::pin(async move {
                if offset > 0 {
                    sleep(HEAD_START * offset as u32).await;
                }
                dialed.await.map(|channel| (index, channel)).ok_or(())
            })
        });
        select_ok(attempts).await.ok().map(|(found, _others)| found)
    }

    pub(super) async fn dial(&self, index: usize) -> Option<Channel> {
        let (endpoint, target) = &self.endpoints[index];
        tracing::debug!(endpoint, "connecting");
        let describe = |error: io::Error| match error.get_ref() {
            Some(cause) if cause.is::<NotReadyError>() => format!("responds, but {error}"),
            _ => format!("cannot be reached: {error}"),
        };
        let dialed = self.settings.channel.connect(target).await;
        dialed.map_err(|error| self.record_failure(index, describe(error))).ok()
    }

    pub(super) async fn log_in(&self, index: usize, channel: Channel) -> Result<ClientSession, Status> {
        // If the login fails, the next connection starts with the next endpoint.
        self.state.lock().first = index + 1;
        let cached_login = self.state.lock().login.clone();
        let token = match (&self.settings.identity, cached_login) {
            (ClientIdentity::Anonymous, _) => None,
            (ClientIdentity::Token(token), _) => Some(token.clone()),
            (ClientIdentity::User { .. }, Some(token)) => token,
            (ClientIdentity::User { name, password }, None) => {
                let failure = format!(
                    "did not respond to the login: it has no quorum, or password verification is slow. Try a \
                     longer --dial-timeout than {:?}, and a longer --command-timeout",
                    self.settings.channel.dial_timeout
                );
                self.state.lock().failures.insert(index, failure);
                let request =
                    Request::new(AuthenticateRequest { name: name.clone(), password: password.clone() });
                let request = if self.has_multiple_endpoints() { leader::require(request) } else { request };
                login::send_login(&channel, request).await?
            }
        };
        let session = ClientSession { channel, token, index };
        let mut state = self.state.lock();
        state.failures.remove(&index);
        (state.session, state.login) = (Some(session.clone()), Some(session.token.clone()));
        Ok(session)
    }
}
