//! Implements `--initial-root-password-file`, which creates the root user and enables authentication before clients are
//! served.
//!
//! The setup consists of four ordinary commands, which several members may propose concurrently. Each member proposes
//! the next step that the replicated state lacks, so it also completes the work of a member that crashed. After any
//! other change to users or roles, the file has no effect.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Code;

use super::super::Error;
use super::Stages;
use crate::base::version::RELEASE_OF_USERS;
use crate::cluster::peers::Peers;
use crate::config::{Config, NamedFile, read_password_file};
use crate::pipeline::consensus::{ConsensusError, Handle};
use crate::state::Tables;
use crate::state::auth::{Passwords, ROOT, UserDirectory};
use crate::state::command::{AuthChange, Kind};
use crate::storage::datadir::DataDirPaths;
use crate::wire::etcdserverpb as pb;
use crate::wire::log::auth_change::Kind as Change;

/// How long to wait for the other members to report which Decklog release they run. An unreachable member must not keep
/// the cluster from serving.
const RELEASES_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct RootSetup {
    file: NamedFile,
    consensus: Handle,
    tables: Tables,
    peers: Peers,
    passwords: Passwords,
}

/// Rejects an unusable password file before the first startup changes anything. Later startups read the file only if it
/// is still needed, so the operator may delete it after the setup.
pub(in crate::server) fn check_root_password_file(config: &Config) -> Result<(), Error> {
    let is_first_start =
        || !DataDirPaths::of(&config.data_dir, config.wal_dir.as_deref()).identity().exists();
    match &config.member.features.root_password_file {
        Some(file) if is_first_start() => read(file).map(drop),
        _ => Ok(()),
    }
}

impl RootSetup {
    /// Returns `None` if `--initial-root-password-file` is not set.
    pub(super) fn of(stages: &Stages, config: &Config) -> Option<Self> {
        Some(Self {
            file: config.member.features.root_password_file.clone()?,
            consensus: stages.consensus.clone(),
            tables: stages.tables.clone(),
            peers: stages.peers.clone(),
            passwords: stages.passwords.clone(),
        })
    }

    /// Sets up the root user if necessary, and returns when clients may be served. The caller must have passed a read
    /// barrier, so that the local user table is up to date.
    pub(super) async fn run(&self) -> Result<(), Error> {
        if next_step(&self.tables.auth.now(), "").is_some() {
            if self.consensus.progress().is_standby() {
                tracing::warn!(
                    "authentication is OFF, and a standby cannot enable it: set {} on the voters",
                    self.file.setting
                );
                return Ok(());
            }
            self.set_up().await?;
        }
        if !self.tables.auth.is_enabled() {
            tracing::warn!(
                "authentication is OFF although {} is set, because this cluster's users were changed \
                 manually: run etcdctl auth enable, or remove the setting",
                self.file.setting
            );
        }
        Ok(())
    }

    async fn set_up(&self) -> Result<(), Error> {
        let password = read(&self.file)?;
        self.check_members().await?;
        let hash = self.passwords.hash(password.clone()).await.map_err(|error| refusal(&self.file, error))?;
        while let Some(step) = next_step(&self.tables.auth.now(), &hash) {
            match self.consensus.propose(Kind::Auth(AuthChange { kind: Some(step) }).into()).await {
                Ok(_) => {}
                Err(ConsensusError::Stopped) => return Err(Error::NotReady(ConsensusError::Stopped)),
                // Another member proposed this step first, or the leader has changed. The next iteration determines
                // from the state which step remains.
                Err(error) => {
                    tracing::debug!(%error, "a root user setup step failed");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
        let users = self.tables.auth.now();
        let Some(root) = users.user(ROOT).filter(|_| users.is_enabled()) else { return Ok(()) };
        let setting = &self.file.setting;
        if root.password == hash
            || self.passwords.is_correct(password, root.password.to_vec()).await == Ok(true)
        {
            tracing::info!("authentication is enabled with the root password from {setting}");
        } else {
            tracing::warn!(
                "authentication is enabled, but root already had a different password from the one in {setting}"
            );
        }
        Ok(())
    }

    /// Checks that the other members run a release that can store users. A member with an older release that connects
    /// later is rejected until it is upgraded.
    async fn check_members(&self) -> Result<(), Error> {
        if self.tables.members.now().mixed().is_some() {
            let cause = "authentication cannot be enabled while members may be running etcd; start without \
                 this setting, and run decklog move finish first";
            return Err(refusal(&self.file, cause));
        }
        let deadline = Instant::now() + RELEASES_TIMEOUT;
        loop {
            match self.peers.check_all_support(RELEASE_OF_USERS) {
                Err(old) if old.code() == Code::FailedPrecondition => {
                    return Err(refusal(&self.file, old.message().trim_start_matches("decklog: ")));
                }
                Err(_unknown) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                _ => return Ok(()),
            }
        }
    }
}

/// Returns the next command of the root user's setup, or `None` if authentication is enabled or anything other than
/// these steps has happened. Other changes are detected through the auth revision, which each change increments by one,
/// as does disabling authentication.
fn next_step(users: &UserDirectory, hash: &str) -> Option<Change> {
    let done = [users.user(ROOT).is_some(), users.role(ROOT).is_some(), users.has_role(ROOT, ROOT)];
    let changes = users.revision() - UserDirectory::default().revision();
    if users.is_enabled() || changes != done.iter().map(|is_done| u64::from(*is_done)).sum::<u64>() {
        return None;
    }
    let name = ROOT.to_owned();
    Some(match done {
        [false, ..] => {
            let hashed_password = hash.to_owned();
            Change::UserAdd(pb::AuthUserAddRequest { name, hashed_password, ..Default::default() })
        }
        [_, false, _] => Change::RoleAdd(pb::AuthRoleAddRequest { name }),
        [_, _, false] => Change::GrantRole(pb::AuthUserGrantRoleRequest { user: name.clone(), role: name }),
        [true, true, true] => Change::Enable(pb::AuthEnableRequest {}),
    })
}

fn read(file: &NamedFile) -> Result<String, Error> {
    read_password_file(&file.path).map_err(|error| refusal(file, error))
}

fn refusal(file: &NamedFile, cause: impl std::fmt::Display) -> Error {
    let reason = format!("cannot use {} {}: {cause}", file.setting, file.path.display());
    Error::startup_refused(reason)
}
