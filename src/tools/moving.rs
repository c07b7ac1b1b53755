//! `decklog move`: guides the move of a running cluster from etcd to Decklog, and back.

mod hashes;
mod obstacles;
mod survey;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::base::version::oldest_mixing_etcd;
use crate::client_error::ClientError;
use crate::net::client::{self, ConnectionArguments, EtcdClient, Trusted};
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::tools::{runtime, table, terminal};
use crate::wire::etcdserverpb as pb;
use crate::wire::moving::{MoveStatusRequest, SetMixedRequest};
use survey::{MemberState, Survey};

const SHORT_STOP: &str = "To migrate with brief downtime instead: stop all members, then start each one \
                          as Decklog with --take-over.\n";
const HIDDEN_V2_DATA: &str = "This check cannot detect v2 data while the v2 API is disabled. If there is \
                              any, --take-over fails without changing anything, and you can restart etcd.\n";
const NOT_COMPARED: &str =
    "The data was not compared, because hashing pauses writes on etcd. Add --hash to compare it.\n";
const NO_VOTER: &str = "a standby does not list the members: add a voter to --endpoints";
/// How long the members get to apply a change of the mode.
const CHANGE_LIMIT: Duration = Duration::from_secs(30);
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
    /// Also send the password or token to members that advertise `localhost`, even without verified TLS. Do not use this
    /// through a tunnel.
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

/// The result of a step. Its answer is yes if there is no obstacle.
struct Verdict {
    /// For the operator. It includes the obstacles.
    text: String,
    obstacles: Vec<String>,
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
        let client = cluster.connection.client(terminal::ask_password).await?;
        let trusted = Trusted::of_move(cluster.trusts_all_members, &cluster.connection.access.tls);
        let mut survey = Survey::of(&client, trusted).await.map_err(|error| match &error {
            client::Error::Refused(status) if status.message() == ClientError::UserEmpty.text() => {
                Error::NoLogin(error)
            }
            _ => Error::Client(error),
        })?;
        let Verdict { text, obstacles } = self.take(&client, &mut survey).await?;
        let json = || {
            json!({
                "ok": obstacles.is_empty(),
                "obstacles": obstacles,
                "finished": match self {
                    Self::Finish(_) => true,
                    Self::Back { .. } => false,
                    Self::Check(_) | Self::Status { .. } => survey.is_finished(),
                },
                "members": members_json(&survey),
            })
        };
        let printed = terminal::print(&cluster.output.render(|| text, json));
        Ok(if obstacles.is_empty() { printed } else { ExitCode::FAILURE })
    }

    async fn take(&self, client: &EtcdClient, survey: &mut Survey) -> Result<Verdict, Error> {
        let text = match self {
            Self::Check(_) | Self::Status { .. } if survey.members.is_empty() => {
                let text = format!("{}Do not stop any member now:\n- {NO_VOTER}\n", members_table(survey));
                return Ok(Verdict { text, obstacles: vec![NO_VOTER.to_owned()] });
            }
            _ if survey.members.is_empty() => return Err(Error::NotReady(vec![NO_VOTER.to_owned()])),
            Self::Check(_) => return check(survey).await,
            Self::Status { hash, mix_with_untested_etcd, .. } => {
                let compares_data = *hash || !survey.hashing_pauses_writes();
                let refusals = if *mix_with_untested_etcd { Vec::new() } else { survey.refused_versions() };
                return status(survey, refusals, compares_data).await;
            }
            Self::Finish(_) => {
                set_mixed(client, survey, "").await?;
                "The move is finished. To roll back to etcd, first run decklog move back --to VERSION.\n"
                    .to_owned()
            }
            Self::Back { to, .. } => {
                set_mixed(client, survey, &format!("{to}.0")).await?;
                format!("Members can now roll back to etcd {to}. {}", way_back(survey, to))
            }
        };
        Ok(Verdict { text, obstacles: Vec::new() })
    }
}

async fn check(survey: &mut Survey) -> Result<Verdict, Error> {
    let (mut faults, limits) =
        ([survey.faults(), survey.obstacles_to_take_over().await].concat(), survey.limits());
    if faults.is_empty() {
        faults.extend(survey.compare_data().await?);
    }
    let (mut text, can_mix) = (members_table(survey), faults.is_empty() && limits.is_empty());
    if faults.is_empty() && survey.states().any(MemberState::may_have_v2_data) {
        text += HIDDEN_V2_DATA;
    }
    text += match can_mix {
        true => {
            "The cluster supports zero-downtime migration. One member at a time: stop etcd, start Decklog \
             with --take-over, and run decklog move status.\n"
        }
        false => "The cluster does not support zero-downtime migration:\n",
    };
    for (reasons, remedy) in [(&faults, "Fix these problems first.\n"), (&limits, SHORT_STOP)] {
        if !reasons.is_empty() {
            text += &(list(reasons) + remedy);
        }
    }
    Ok(Verdict { text, obstacles: [faults, limits].concat() })
}

/// Operators repeat this until it succeeds. So the checks that read all data run only when all others have passed.
async fn status(survey: &mut Survey, refusals: Vec<String>, compares_data: bool) -> Result<Verdict, Error> {
    let modes: Vec<_> = survey.modes().map(str::to_owned).collect();
    let (is_finished, has_etcd) = (survey.is_finished(), modes.len() < survey.states().count());
    let mut faults = [survey.faults(), refusals].concat();
    if has_etcd {
        faults.extend(survey.downgrade().await);
    }
    if survey.has_authentication && has_etcd && !modes.is_empty() {
        faults.push(
            "authentication is enabled, so etcd and Decklog members cannot both serve clients: disable it"
                .to_owned(),
        );
    }
    if faults.is_empty() && !is_finished {
        faults = survey.obstacles_to_export().await?;
    }
    if faults.is_empty() && compares_data {
        faults.extend(survey.compare_data().await?);
    }
    if survey.voters() < 3 {
        faults.push("with fewer than three voters, the cluster loses quorum while one is down".to_owned());
    }
    let stage = if is_finished {
        "The move is finished: all members must run Decklog.\n".to_owned()
    } else if modes.len() == survey.members.len() {
        let back = way_back(survey, &modes[0]);
        format!(
            "All members run Decklog. Run decklog move finish to finalize the migration, or roll back to \
                 etcd.\n{back}"
        )
    } else {
        "The migration is not finalized.\n".to_owned()
    };
    let next = match (faults.is_empty(), compares_data) {
        (true, true) => "The next member may stop.\n".to_owned(),
        (true, false) => format!("{NOT_COMPARED}The next member may stop.\n"),
        (false, _) => format!("Do not stop any member now:\n{}", list(&faults)),
    };
    Ok(Verdict { text: members_table(survey) + &stage + &next, obstacles: faults })
}

/// The steps by which members return to etcd with this cluster version.
fn way_back(survey: &Survey, version: &str) -> String {
    const STEPS: &str = "run decklog export DIR, and start etcd";
    let cause = match oldest_mixing_etcd(version) {
        _ if survey.has_authentication => "Authentication is enabled",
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

/// Changes the mode, and waits until every member has all entries of the old form.
async fn set_mixed(client: &EtcdClient, survey: &mut Survey, mixed: &str) -> Result<(), Error> {
    let mut faults = survey.faults();
    let etcd = survey.answered().filter(|(_, state)| state.decklog.is_none());
    faults.extend(etcd.map(|(member, _)| format!("member {} runs etcd", member.name)));
    if faults.is_empty() && !mixed.is_empty() {
        faults = survey.obstacles_to_export().await?;
    }
    if faults.is_empty() {
        faults.extend(survey.compare_data().await?);
    }
    if !faults.is_empty() {
        return Err(Error::NotReady(faults));
    }
    client.call(SetMixedRequest { mixed: mixed.to_owned() }).await?;
    let deadline = Instant::now() + CHANGE_LIMIT;
    for (member, state) in survey.answered().filter(|(member, _)| !member.is_learner) {
        while state.client.call(MoveStatusRequest {}).await?.mixed != mixed {
            if Instant::now() > deadline {
                return Err(Error::NotApplied(member.name.clone()));
            }
            sleep(CHECK_INTERVAL).await;
        }
        // This goes through the log, behind all that the member has proposed in the old form.
        state.client.call(pb::AlarmRequest::default()).await?;
    }
    let mut last = 0;
    for state in survey.states() {
        last = last.max(state.client.call(pb::StatusRequest {}).await?.raft_applied_index);
    }
    for (member, state) in survey.answered() {
        if !survey::applies(&state.client, last, deadline).await? {
            return Err(Error::NotApplied(member.name.clone()));
        }
    }
    Ok(())
}

fn members_table(survey: &Survey) -> String {
    let rows = survey.with_standbys().map(|member| {
        let state = member.state.as_ref().ok();
        let program = state.map(MemberState::program);
        let program = program.map_or("no answer".to_owned(), |(name, version)| format!("{name} {version}"));
        let hash = state.and_then(|state| state.hash).map_or(String::new(), |hash| hash.value.to_string());
        vec![member.name.clone(), format!("{:x}", member.id), program, member.role().to_owned(), hash]
    });
    table::render(&["NAME", "ID", "PROGRAM", "ROLE", "HASH"], &rows.collect::<Vec<_>>())
        + &survey.standby_notes()
}

fn members_json(survey: &Survey) -> Value {
    let members = survey.with_standbys().map(|member| {
        let state = member.state.as_ref().ok();
        let (program, version) = state.map(MemberState::program).unzip();
        let mut fields = json!({
            "name": member.name,
            "id": format!("{:x}", member.id),
            "program": program,
            "version": version,
            "role": member.role(),
            "hash": state.and_then(|state| state.hash).map(|hash| hash.value),
        });
        if member.is_standby {
            fields["lag_seconds"] = json!(state.and_then(|state| Some(state.standby_health?.lag_seconds)));
            fields["diverged"] = json!(state.and_then(|state| survey.has_diverged(state)));
        }
        fields
    });
    members.collect()
}

fn list(lines: &[String]) -> String {
    lines.iter().map(|line| format!("- {line}\n")).collect()
}
