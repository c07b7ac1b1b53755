//! `decklog move`: guides the migration of a running cluster from etcd to Decklog, and its rollback.
//!
//! The cluster is in *mixed mode*, which allows etcd members, until the migration is finalized. A *blocker* is a reason
//! why a step fails, or why no member may be stopped.

mod blockers;
mod hashes;
mod state;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::base::version::oldest_mixing_etcd;
use crate::client_error::ClientError;
use crate::net::client::{self, ConnectionArguments, EtcdClient, TrustPolicy};
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::tools::{runtime, table, terminal};
use crate::wire::etcdserverpb as pb;
use crate::wire::moving::{MoveStatusRequest, SetMixedRequest};
use state::{MemberState, MigrationState};

const DOWNTIME_REMEDY: &str = "To migrate with brief downtime instead: stop all members, then start each one \
                          as Decklog with --take-over.\n";
const HIDDEN_V2_DATA: &str = "This check cannot detect v2 data while the v2 API is disabled. If there is \
                              any, --take-over fails without changing anything, and you can restart etcd.\n";
const NOT_COMPARED: &str =
    "The data was not compared, because hashing pauses writes on etcd. Add --hash to compare it.\n";
/// How long the members may take to apply a switch into or out of mixed mode, in which the cluster allows etcd members.
const MODE_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Migrate a running cluster from etcd to Decklog, or roll back, one member at a time. Only one endpoint is
/// required.
#[derive(Parser)]
#[command(name = "decklog move", bin_name = "decklog move")]
#[command(after_help = examples(&["decklog move check --endpoints db-0:2379"]))]
enum Step {
    /// Check whether the cluster supports a zero-downtime migration.
    #[command(after_help = examples(&["decklog move check --endpoints db-0:2379"]))]
    Check(Cluster),
    /// Show migration progress. Fails unless the next member can safely be stopped.
    #[command(after_help = examples(&["decklog move status --endpoints db-0:2379"]))]
    Status {
        /// Compare data hashes even if this pauses writes on etcd.
        #[arg(long)]
        hash: bool,
        /// Accept any etcd version. Use this if the Decklog members run with the same flag.
        #[arg(long)]
        mix_with_untested_etcd: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Finalize the migration once all members run Decklog.
    #[command(after_help = examples(&["decklog move finish --endpoints db-0:2379"]))]
    Finish(Cluster),
    /// Allow rollback to etcd after finalizing.
    #[command(after_help = examples(&["decklog move back --to 3.6 --endpoints db-0:2379"]))]
    Back {
        /// etcd version to roll back to.
        #[arg(long, value_name = "VERSION", value_parser = ["3.4", "3.5", "3.6", "3.7"])]
        to: String,
        #[command(flatten)]
        cluster: Cluster,
    },
}

#[derive(Args)]
struct Cluster {
    /// Also send the password or token to members that are not in --endpoints, even without verified TLS. Do not use
    /// this through a tunnel.
    #[arg(long = "cluster")]
    trusts_all_members: bool,
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error("authentication is enabled, and the members rejected the request ({0}): add --user root")]
    NoLogin(client::Error),
    #[error("nothing was changed: {}", .0.join("; "))]
    NotReady(Vec<String>),
    #[error("member {0} has not applied the change yet; check it, and run this command again")]
    NotApplied(String),
}

/// The result of a `decklog move` subcommand, which succeeds if it found no problem that blocks the migration.
struct StepResult {
    /// The output for the operator, which includes any problems that block the migration.
    text: String,
    blockers: Vec<String>,
}

/// Runs `decklog move` with the arguments after its name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let step = Step::parse_from(std::iter::once("decklog move".into()).chain(args));
    runtime::run("move", step.run())
}

impl Step {
    async fn run(&self) -> Result<ExitCode, Error> {
        let (Self::Check(cluster)
        | Self::Status { cluster, .. }
        | Self::Finish(cluster)
        | Self::Back { cluster, .. }) = self;
        let client = cluster.connection.client(terminal::prompt_password).await?;
        let trusted = TrustPolicy::from_flags(cluster.trusts_all_members, &cluster.connection.access.tls);
        let mut migration = MigrationState::poll(&client, trusted).await.map_err(|error| match &error {
            client::Error::Refused(status) if status.message() == ClientError::UserEmpty.text() => {
                Error::NoLogin(error)
            }
            _ => Error::Client(error),
        })?;
        let StepResult { text, blockers } = self.execute(&client, &mut migration).await?;
        let json = || {
            json!({
                "ok": blockers.is_empty(),
                "obstacles": blockers,
                "finished": match self {
                    Self::Finish(_) => true,
                    Self::Back { .. } => false,
                    Self::Check(_) | Self::Status { .. } => migration.is_finalized(),
                },
                "members": members_json(&migration),
            })
        };
        let printed = terminal::print(&cluster.output.render(|| text, json));
        Ok(if blockers.is_empty() { printed } else { ExitCode::FAILURE })
    }

    async fn execute(
        &self,
        client: &EtcdClient,
        migration: &mut MigrationState,
    ) -> Result<StepResult, Error> {
        let text = match self {
            Self::Check(_) => return check(migration).await,
            Self::Status { hash, mix_with_untested_etcd, .. } => {
                let compares_data = *hash || !migration.hashing_pauses_writes();
                let version_problems =
                    if *mix_with_untested_etcd { Vec::new() } else { migration.rejected_versions() };
                return status(migration, version_problems, compares_data).await;
            }
            Self::Finish(_) => {
                set_mixed(client, migration, "").await?;
                "The move is finished. To roll back to etcd, first run decklog move back --to VERSION.\n"
                    .to_owned()
            }
            Self::Back { to, .. } => {
                set_mixed(client, migration, &format!("{to}.0")).await?;
                format!("Members can now roll back to etcd {to}. {}", rollback_steps(migration, to))
            }
        };
        Ok(StepResult { text, blockers: Vec::new() })
    }
}

async fn check(migration: &mut MigrationState) -> Result<StepResult, Error> {
    let (mut problems, limits) =
        ([migration.problems(), migration.take_over_blockers().await].concat(), migration.mixing_blockers());
    if problems.is_empty() {
        problems.extend(migration.compare_data().await?);
    }
    let (mut text, can_mix) = (members_table(migration), problems.is_empty() && limits.is_empty());
    if problems.is_empty() && migration.states().any(MemberState::may_have_v2_data) {
        text += HIDDEN_V2_DATA;
    }
    text += match can_mix {
        true => {
            "The cluster supports zero-downtime migration. One member at a time: stop etcd, start Decklog \
             with --take-over, and run decklog move status.\n"
        }
        false => "The cluster does not support zero-downtime migration:\n",
    };
    for (reasons, remedy) in [(&problems, "Fix these problems first.\n"), (&limits, DOWNTIME_REMEDY)] {
        if !reasons.is_empty() {
            text += &(bullet_list(reasons) + remedy);
        }
    }
    Ok(StepResult { text, blockers: [problems, limits].concat() })
}

/// Runs `decklog move status`, which checks whether the next member may be stopped. Operators repeat the command until
/// it succeeds, so the checks that read all data run only after the cheap ones have passed.
async fn status(
    migration: &mut MigrationState,
    version_problems: Vec<String>,
    compares_data: bool,
) -> Result<StepResult, Error> {
    let mixed_versions: Vec<_> = migration.mixed_versions().map(str::to_owned).collect();
    let (is_finalized, has_etcd) =
        (migration.is_finalized(), mixed_versions.len() < migration.states().count());
    let mut problems = [migration.problems(), version_problems].concat();
    if has_etcd {
        problems.extend(migration.downgrade_problem().await);
    }
    if migration.has_authentication && has_etcd && !mixed_versions.is_empty() {
        problems.push(
            "authentication is enabled, so etcd and Decklog members cannot both serve clients: disable it"
                .to_owned(),
        );
    }
    if problems.is_empty() && !is_finalized {
        problems = migration.export_blockers().await?;
    }
    if problems.is_empty() && compares_data {
        problems.extend(migration.compare_data().await?);
    }
    if migration.voters() < 3 {
        problems.push("with fewer than three voters, the cluster loses quorum while one is down".to_owned());
    }
    let stage = if is_finalized {
        "The move is finished: all members must run Decklog.\n".to_owned()
    } else if mixed_versions.len() == migration.members.len() {
        let rollback = rollback_steps(migration, &mixed_versions[0]);
        format!(
            "All members run Decklog. Run decklog move finish to finalize the migration, or roll back to \
                 etcd.\n{rollback}"
        )
    } else {
        "The migration is not finalized.\n".to_owned()
    };
    let next = match (problems.is_empty(), compares_data) {
        (true, true) => "The next member may stop.\n".to_owned(),
        (true, false) => format!("{NOT_COMPARED}The next member may stop.\n"),
        (false, _) => format!("Do not stop any member now:\n{}", bullet_list(&problems)),
    };
    Ok(StepResult { text: members_table(migration) + &stage + &next, blockers: problems })
}

/// Returns the instructions for rolling members back to etcd with this cluster version.
fn rollback_steps(migration: &MigrationState, version: &str) -> String {
    const STEPS: &str = "run decklog export DIR, and start etcd";
    let cause = match oldest_mixing_etcd(version) {
        _ if migration.has_authentication => "Authentication is enabled",
        None => "This etcd version is too old",
        Some(oldest) if oldest.ends_with(".0") => {
            return format!("One member at a time: stop it, {STEPS}.\n");
        }
        Some(oldest) => {
            return format!(
                "One member at a time: stop it, {STEPS}. For etcd versions before {oldest}, stop all members \
                 first.\n"
            );
        }
    };
    format!("{cause}, so etcd and Decklog cannot run in a mixed cluster: stop all members, then {STEPS}.\n")
}

/// Enters mixed mode, which allows etcd members, with the etcd cluster version in `mixed`. If `mixed` is empty,
/// finalizes the migration instead. The mode determines the format of raft entries, so this then waits until every
/// member has applied all entries in the previous format.
async fn set_mixed(client: &EtcdClient, migration: &mut MigrationState, mixed: &str) -> Result<(), Error> {
    let mut problems = migration.problems();
    let etcd = migration.responding().filter(|(_, state)| state.decklog.is_none());
    problems.extend(etcd.map(|(member, _)| format!("member {} runs etcd", member.name)));
    if problems.is_empty() && !mixed.is_empty() {
        problems = migration.export_blockers().await?;
    }
    if problems.is_empty() {
        problems.extend(migration.compare_data().await?);
    }
    if !problems.is_empty() {
        return Err(Error::NotReady(problems));
    }
    client.call(SetMixedRequest { mixed: mixed.to_owned() }).await?;
    let deadline = Instant::now() + MODE_CHANGE_TIMEOUT;
    for (member, state) in migration.responding().filter(|(member, _)| !member.is_learner) {
        while state.client.call(MoveStatusRequest {}).await?.mixed != mixed {
            if Instant::now() > deadline {
                return Err(Error::NotApplied(member.name.clone()));
            }
            sleep(CHECK_INTERVAL).await;
        }
        // Listing alarms goes through the raft log, so it completes after all entries that the member proposed before
        // the mode switch changed their format.
        state.client.call(pb::AlarmRequest::default()).await?;
    }
    let mut last = 0;
    for state in migration.states() {
        last = last.max(state.client.call(pb::StatusRequest {}).await?.raft_applied_index);
    }
    for (member, state) in migration.responding() {
        if !state::wait_for_applied(&state.client, last, deadline).await? {
            return Err(Error::NotApplied(member.name.clone()));
        }
    }
    Ok(())
}

fn members_table(migration: &MigrationState) -> String {
    let rows = migration.members.iter().map(|member| {
        let state = member.state.as_ref().ok();
        let software = state.map(MemberState::name_and_version);
        let software = software.map_or("no answer".to_owned(), |(name, version)| format!("{name} {version}"));
        let hash = state.and_then(|state| state.hash).map_or(String::new(), |hash| hash.value.to_string());
        vec![member.name.clone(), format!("{:x}", member.id), software, member.role().to_owned(), hash]
    });
    table::render(&["NAME", "ID", "PROGRAM", "ROLE", "HASH"], &rows.collect::<Vec<_>>())
}

fn members_json(migration: &MigrationState) -> Value {
    let members = migration.members.iter().map(|member| {
        let state = member.state.as_ref().ok();
        let (software, version) = state.map(MemberState::name_and_version).unzip();
        json!({
            "name": member.name,
            "id": format!("{:x}", member.id),
            "program": software,
            "version": version,
            "role": member.role(),
            "hash": state.and_then(|state| state.hash).map(|hash| hash.value),
        })
    });
    members.collect()
}

fn bullet_list(lines: &[String]) -> String {
    lines.iter().map(|line| format!("- {line}\n")).collect()
}
