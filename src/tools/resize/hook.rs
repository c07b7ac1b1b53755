//! `decklog resize` as the Helm chart's hook, which runs before an upgrade, a rollback or an Argo CD sync.
//!
//! The hook rejects harmful changes. It requires a reachable cluster only to change the size or the authentication
//! settings. It has no access to the Kubernetes API, so environment variables describe the installed Helm release and
//! the desired one. The chart's `_record.tpl` generates these descriptions, and decides which settings must not change.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::pods::{PodState, probe, probe_url};
use super::{CHECK_INTERVAL, Error, Resize, transient_reason};
use crate::client_error::ClientError;
use crate::net::client::{self, EtcdClient};
use crate::net::tls::{self, TlsArguments};
use crate::state::auth::UserDirectory;
use crate::tools::terminal;
use crate::wire::etcdserverpb::AuthStatusRequest;
use crate::wire::size::GetSizeRequest;

/// Each of the hook's checks of the running cluster waits for at most `--timeout` divided by this number. With the Helm
/// chart's timeout, that is long enough for a stale DNS record to expire.
const CHECK_TIMEOUT_DIVISOR: u32 = 6;
/// The chart settings that specify where members without data restore from.
const RESTORE_SOURCES: [&str; 2] = ["source", "backupTarget"];
/// The value that the Helm chart records for a restore source or backup target that is not configured.
const NO_SOURCE: &str = "_none";

#[derive(Args)]
pub(super) struct HookArguments {
    #[arg(long, hide = true, env = "DECKLOG_CHART_WANTED", value_parser = parse_record, conflicts_with = "clear")]
    chart_wanted: Option<ReleaseRecord>,
    // The chart's description of the installed Helm release. Absent when Argo CD runs the hook before the first
    // installation.
    #[arg(long, hide = true, env = "DECKLOG_CHART_INSTALLED", value_parser = parse_record)]
    chart_installed: Option<ReleaseRecord>,
    // The installed release's --initial-cluster. Empty when Argo CD runs the hook before the first installation.
    #[arg(long, hide = true, env = "DECKLOG_CHART_MEMBERS", value_delimiter = ',', value_parser = probe_url)]
    chart_members: Vec<String>,
}

#[derive(Clone, Default, Deserialize)]
struct ReleaseRecord {
    settings: BTreeMap<String, String>,
    /// A digest of the pod template. Empty if the Helm release restarts no pods (`manualRestarts`).
    pods: String,
    /// The settings that must not change, each with the reason and remedy to print if it does.
    #[serde(default)]
    refusals: BTreeMap<String, String>,
    /// The settings whose change the user confirmed for the upgrade to this Helm revision. A confirmation does not
    /// apply to a rollback to this revision.
    #[serde(default)]
    confirmed: Vec<String>,
    #[serde(default)]
    revision: u64,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum HookRefusal {
    #[error("{setting} would change from {from} to {to}. {steps}")]
    Setting { setting: String, from: String, to: String, steps: String },
    #[error(
        "restarting the pods would cause quorum loss, because these members are not ready or this Job cannot \
         reach them: {0}. Fix them first; if that requires this upgrade, see manualRestarts in \
         docs/helm.md#a-pod-is-not-ready"
    )]
    Quorum(String),
    #[error(
        "authentication would remain disabled despite auth.enabled, because users were created manually. Run \
         `etcdctl user add root` with the password in root's Secret, `etcdctl user grant-role root root` and \
         `etcdctl auth enable`, then retry"
    )]
    AuthStaysDisabled,
    #[error(
        "the cluster rejects root's password from the Secret {0}; editing a Secret does not change the \
         stored password. Put the current password in that Secret and retry. To change it, see \
         docs/helm.md#change-the-root-password"
    )]
    Password(String),
    #[error("cannot determine whether auth.enabled would take effect: {0}. Set it once the cluster responds")]
    UnknownLogin(String),
    #[error(
        "cannot set the new size, because the members do not respond: {0}. Repair the cluster at its \
         installed size first. If the members already have the new size, add Helm's --no-hooks"
    )]
    Unreachable(String),
    #[error(transparent)]
    Tls(#[from] tls::Error),
}

pub(super) struct ChartHook<'a> {
    resize: &'a Resize,
    desired: &'a ReleaseRecord,
    installed: ReleaseRecord,
    /// The readiness probe URLs of the installed members, indexed by pod ordinal.
    probes: &'a [String],
    size: usize,
    check_timeout: Duration,
}

impl<'a> ChartHook<'a> {
    /// Returns the hook, or `None` if the command was not run by the Helm chart.
    pub(super) fn from_args(resize: &'a Resize) -> Option<Self> {
        Some(Self {
            resize,
            desired: resize.hook.chart_wanted.as_ref()?,
            installed: resize.hook.chart_installed.clone().unwrap_or_default(),
            probes: &resize.hook.chart_members,
            size: resize.size? as usize,
            check_timeout: resize.timeout / CHECK_TIMEOUT_DIVISOR,
        })
    }

    pub(super) async fn run(&self) -> Result<String, Error> {
        match self.check_and_resize().await {
            // Explain how to clear a rejected rollback, which Helm leaves pending. This does not apply to Argo CD,
            // which renders every change as revision 1, so that the installed and desired revisions are equal.
            Err(Error::Hook(refusal)) if ![0, self.desired.revision].contains(&self.installed.revision) => {
                Err(Error::RefusedChange { refusal, installed: self.installed.revision })
            }
            result => result,
        }
    }

    async fn check_and_resize(&self) -> Result<String, Error> {
        self.check_settings(|setting| !RESTORE_SOURCES.contains(&setting))?;
        if self.probes.is_empty() {
            return Ok("Nothing is installed yet.\n".to_owned());
        }
        let is_resize = self.size != self.probes.len();
        let limit = if is_resize { self.resize.timeout } else { self.check_timeout };
        let connected = self.connect(limit).await;
        // Reject a wrong root password only for a resize or a different Secret. An outdated password must not block a
        // change that needs no login, because that change may be a repair.
        if let Some(secret) = self.desired.setting("rootSecret")
            && connected.as_ref().is_err_and(is_wrong_password)
            && (is_resize || self.installed.setting("rootSecret") != Some(secret))
        {
            return Err(HookRefusal::Password(secret.to_owned()).into());
        }
        // Serving members already have their data. If no member serves, they may be waiting to restore, so the restore
        // source must not change.
        if connected.is_err() && self.resize.ready_pods.exist().await != Some(true) {
            let had_source = |setting: &str| self.installed.setting(setting) != Some(NO_SOURCE);
            self.check_settings(|setting| RESTORE_SOURCES.contains(&setting) && had_source(setting))?;
        }
        if let (Ok((client, _)), false) = (&connected, is_resize) {
            self.undo_interrupted_resize(client).await?;
        }
        if !self.desired.pods.is_empty() && self.desired.pods != self.installed.pods {
            self.check_restarts(connected.is_ok()).await?;
        }
        let needs_login = self.desired.setting("login") == Some("required");
        let client = match connected {
            Ok((_, true)) if needs_login => return Err(HookRefusal::AuthStaysDisabled.into()),
            Ok((client, _)) => client,
            // An unreadable password file always fails the hook, because the pods could not start without that Secret
            // either.
            Err(error @ Error::Client(client::Error::PasswordFile { .. })) => return Err(error),
            Err(error) if needs_login && self.installed.setting("login") == Some("optional") => {
                return Err(HookRefusal::UnknownLogin(error.to_string()).into());
            }
            Err(error) if is_resize => return Err(HookRefusal::Unreachable(error.to_string()).into()),
            Err(error) => return Ok(unchanged_size(&error)),
        };
        // Send the cluster size even if it is unchanged, because a restored cluster has no desired size.
        match self.resize.resize(&client, limit).await {
            Err(error) if !is_resize => Ok(unchanged_size(&error)),
            result => result,
        }
    }

    /// Resets the cluster's desired size if it differs from the release's. A failed upgrade may have stored a different
    /// size, and the cluster would keep resizing towards it.
    async fn undo_interrupted_resize(&self, client: &EtcdClient) -> Result<(), Error> {
        let stored = client.call(GetSizeRequest {}).await;
        if stored.is_ok_and(|stored| ![0, self.size].contains(&(stored.size as usize))) {
            self.resize.resize(client, self.resize.timeout).await?;
        }
        Ok(())
    }

    fn check_settings(&self, is_checked: impl Fn(&str) -> bool) -> Result<(), HookRefusal> {
        let is_rollback = self.desired.revision < self.installed.revision;
        for (setting, steps) in &self.desired.refusals {
            if let Some((from, to)) = self.installed.setting(setting).zip(self.desired.setting(setting))
                && from != to
                && is_checked(setting)
                && (is_rollback || !self.desired.confirmed.contains(setting))
            {
                let (from, to) = (from.to_owned(), to.to_owned());
                return Err(HookRefusal::Setting {
                    setting: setting.clone(),
                    from,
                    to,
                    steps: steps.clone(),
                });
            }
        }
        Ok(())
    }

    /// Rejects a rolling restart that would break quorum.
    ///
    /// Kubernetes restarts the pod with the highest ordinal first and waits for each restarted pod, but ignores pods
    /// with lower ordinals that are down. So the first restart is the most dangerous one. A cluster that stays down for
    /// the whole check is accepted, because it has no quorum to lose, and the change may repair it.
    async fn check_restarts(&self, mut has_served: bool) -> Result<(), HookRefusal> {
        let (tls, deadline) = (TlsArguments::default().load()?, Instant::now() + self.check_timeout);
        let (lower_pods, tolerated) = (self.size - 1, (self.size - 1) / 2);
        loop {
            let states = join_all(self.probes.iter().map(|url| probe(url, &tls))).await;
            has_served |= states.contains(&PodState::Ready);
            let unknown = states.iter().filter(|state| **state == PodState::Unknown).count();
            let may_serve = has_served || unknown > states.len() / 2;
            let down = self
                .probes
                .iter()
                .zip(states)
                .take(lower_pods)
                .filter(|(_, state)| *state != PodState::Ready);
            let down: Vec<_> = down.map(|(url, _)| url.as_str()).collect();
            if down.is_empty() || down.len() < tolerated {
                return Ok(());
            }
            if Instant::now() > deadline {
                let may_serve = may_serve || self.resize.ready_pods.exist().await != Some(false);
                return if may_serve { Err(HookRefusal::Quorum(down.join(", "))) } else { Ok(()) };
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Connects to the cluster, retrying for up to `limit`. The returned flag is true if authentication would stay
    /// disabled, because `--initial-root-password-file` has no effect once the cluster has had users.
    async fn connect(&self, limit: Duration) -> Result<(EtcdClient, bool), Error> {
        let (client, deadline) = (self.client().await?, Instant::now() + limit);
        loop {
            match client.call(AuthStatusRequest {}).await {
                Ok(status) => {
                    let has_had_users = status.auth_revision > UserDirectory::default().revision();
                    return Ok((client, !status.enabled && has_had_users));
                }
                Err(error) if Instant::now() > deadline => return Err(error.into()),
                Err(error) => drop(transient_reason(error)?),
            }
            client.switch_endpoint();
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Creates a client that uses the installed release's URL scheme. The members still listen with that scheme, and a
    /// certificate for the new release may not exist yet.
    async fn client(&self) -> Result<EtcdClient, Error> {
        let mut connection = self.resize.connection.clone();
        let access = &mut connection.access;
        for endpoint in &mut access.endpoints {
            if let Some((scheme, (_, address))) =
                self.installed.setting("clientScheme").zip(endpoint.split_once(':'))
            {
                *endpoint = format!("{scheme}:{address}");
            }
        }
        if access.endpoints.iter().all(|endpoint| endpoint.starts_with("http:")) {
            access.tls = TlsArguments::default();
        }
        Ok(connection.client(terminal::prompt_password).await?)
    }
}

impl ReleaseRecord {
    fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(String::as_str)
    }
}

fn is_wrong_password(error: &Error) -> bool {
    matches!(error, Error::Client(client::Error::Refused(status)) if status.message() == ClientError::AuthFailed.text())
}

fn unchanged_size(error: &Error) -> String {
    format!("The size is unchanged, so continuing without a response from the cluster: {error}.\n")
}

fn parse_record(text: &str) -> Result<ReleaseRecord, serde_json::Error> {
    serde_json::from_str(text)
}

#[cfg(test)]
mod golden_tests;
