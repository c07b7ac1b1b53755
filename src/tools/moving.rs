//! `decklog move`: guides the move of a running cluster from etcd to Decklog, and back.

mod survey;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser};
use tokio::time::{Instant, sleep};

use crate::base::version::etcd_cannot_mix;
use crate::net::client::{self, ConnectionArguments, EtcdClient};
use crate::tools::{console, table};
use crate::wire::etcdserverpb as pb;
use crate::wire::moving::{MoveStatusRequest, SetMixedRequest};
use survey::{MemberState, Survey};

const SHORT_STOP: &str =
    "To move with a short stop instead: stop all members, then start each one as Decklog with --take-over.\n";
/// How long the members get to apply a change of the mode.
const CHANGE_LIMIT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Move a running cluster from etcd to Decklog, or back, one member at a time. One endpoint is enough.
#[derive(Parser)]
#[command(name = "decklog move", bin_name = "decklog move")]
enum Step {
    /// Tell whether Decklog and etcd can be members of this cluster together.
    Check(Cluster),
    /// Show which program each member runs. Fails unless the next member may stop.
    Status(Cluster),
    /// End the mixing, when all members run Decklog.
    Finish(Cluster),
    /// Let members return to etcd after a finish.
    Back {
        /// Version of etcd that the members will run.
        #[arg(long, value_name = "VERSION", value_parser = ["3.4", "3.5", "3.6", "3.7"])]
        to: String,
        #[command(flatten)]
        cluster: Cluster,
    },
}

#[derive(Args)]
struct Cluster {
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Runtime(#[from] std::io::Error),
    #[error("nothing was changed: {}", .0.join("; "))]
    NotReady(Vec<String>),
    #[error("member {0} has not applied the change yet; check it, and run this command again")]
    NotApplied(String),
}

/// A text for the operator, and whether the answer is yes.
struct Verdict(String, bool);

/// Runs `decklog move` with the arguments after its name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let step = Step::parse_from(std::iter::once("decklog move".into()).chain(args));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(Error::from).and_then(|runtime| runtime.block_on(step.run())) {
        Ok(Verdict(text, is_yes)) => {
            let printed = console::print(&text);
            if is_yes { printed } else { ExitCode::FAILURE }
        }
        Err(error) => console::print_error(&format!("decklog move: {error}")),
    }
}

impl Step {
    async fn run(&self) -> Result<Verdict, Error> {
        let (Self::Check(cluster)
        | Self::Status(cluster)
        | Self::Finish(cluster)
        | Self::Back { cluster, .. }) = self;
        let client = cluster.connection.client(console::ask_password).await?;
        let survey = Survey::of(&client).await?;
        let text = match self {
            Self::Check(_) => return Ok(check(&survey)),
            Self::Status(_) => return Ok(status(&survey)),
            Self::Finish(_) => {
                set_mixed(&client, &survey, "").await?;
                "The move is finished. To return to etcd, begin with decklog move back.\n".to_owned()
            }
            Self::Back { to, .. } => {
                set_mixed(&client, &survey, &format!("{to}.0")).await?;
                let how = match survey.has_authentication
                    || etcd_cannot_mix(&format!("{to}.{}", u32::MAX), None).is_some()
                {
                    true => "The two programs cannot mix here: stop all members, then",
                    false => "One member at a time: stop it,",
                };
                format!("Members can return to etcd {to}. {how} run decklog export DIR, and start etcd.\n")
            }
        };
        Ok(Verdict(text, true))
    }
}

fn check(survey: &Survey) -> Verdict {
    let (faults, limits) = (survey.faults(), survey.limits());
    if faults.is_empty() && limits.is_empty() {
        let next = "The cluster can mix. One member at a time: stop etcd, start Decklog with --take-over, \
                    and run decklog move status.\n";
        return Verdict(members_table(survey) + next, true);
    }
    let remedy = if limits.is_empty() { "Mend this first.\n" } else { SHORT_STOP };
    Verdict(
        format!(
            "{}The cluster cannot mix:\n{}{remedy}",
            members_table(survey),
            list(&[faults, limits].concat())
        ),
        false,
    )
}

fn status(survey: &Survey) -> Verdict {
    let mut faults = survey.faults();
    if survey.voters() < 3 {
        faults.push("with fewer than three voters, the cluster pauses while one is down".to_owned());
    }
    let mixed = |state: &MemberState| state.decklog.as_ref().map(|decklog| !decklog.mixed.is_empty());
    let stage = if survey.states().any(|state| mixed(state) == Some(false)) {
        "The move is finished: all members must run Decklog.\n"
    } else if faults.is_empty() && survey.states().all(|state| mixed(state) == Some(true)) {
        "All members run Decklog. Run decklog move finish, or export a member to return to etcd.\n"
    } else {
        "Members may run etcd or Decklog.\n"
    };
    let next = match faults.is_empty() {
        true => "The next member may stop.\n".to_owned(),
        false => format!("Stop no member now:\n{}", list(&faults)),
    };
    Verdict(members_table(survey) + stage + &next, faults.is_empty())
}

/// Changes the mode, and waits until every member has all entries of the old form.
async fn set_mixed(client: &EtcdClient, survey: &Survey, mixed: &str) -> Result<(), Error> {
    let mut faults = survey.faults();
    let etcd = survey
        .members
        .iter()
        .filter(|member| member.state.as_ref().is_ok_and(|state| state.decklog.is_none()));
    faults.extend(etcd.map(|member| format!("member {} runs etcd", member.name)));
    if !faults.is_empty() {
        return Err(Error::NotReady(faults));
    }
    client.call(SetMixedRequest { mixed: mixed.to_owned() }).await?;
    let deadline = Instant::now() + CHANGE_LIMIT;
    let states = || survey.members.iter().filter_map(|member| Some((member, member.state.as_ref().ok()?)));
    for (member, state) in states().filter(|(member, _)| !member.is_learner) {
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
    for (_, state) in states() {
        last = last.max(state.client.call(pb::StatusRequest {}).await?.raft_applied_index);
    }
    for (member, state) in states() {
        if !survey::applies(&state.client, last, deadline).await? {
            return Err(Error::NotApplied(member.name.clone()));
        }
    }
    Ok(())
}

fn members_table(survey: &Survey) -> String {
    let rows = survey.members.iter().map(|member| {
        let state = member.state.as_ref().ok();
        let program = state.map_or("no answer".to_owned(), |state| match &state.decklog {
            Some(decklog) => format!("Decklog {}", decklog.decklog_version),
            None => format!("etcd {}", state.status.version),
        });
        let leads = state.is_some_and(|state| state.status.leader == member.id);
        let role = if member.is_learner {
            "learner"
        } else if leads {
            "leader"
        } else {
            "follower"
        };
        let hash = state.and_then(|state| state.hash).map_or(String::new(), |hash| hash.to_string());
        vec![member.name.clone(), format!("{:x}", member.id), program, role.to_owned(), hash]
    });
    table::render(&["NAME", "ID", "PROGRAM", "ROLE", "HASH"], &rows.collect::<Vec<_>>())
}

fn list(lines: &[String]) -> String {
    lines.iter().map(|line| format!("- {line}\n")).collect()
}
