//! `decklog resize`: stores a cluster's desired size, and waits until the membership matches it. The cluster itself
//! adds and removes the members, so the command can safely be interrupted.

mod hook;
mod pods;
mod pre_stop;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::config::parse_command_time;
use crate::net::client::{self, ConnectionArguments, EtcdClient};
use crate::state::members::size::{is_member_wanted, ordinal};
use crate::tools::help_text::examples;
use crate::tools::{runtime, terminal};
use crate::wire::etcdserverpb::Member;
use crate::wire::size::{GetSizeRequest, SetSizeRequest, SizeResponse};
use hook::{ChartHook, HookArguments, HookRefusal};
use pods::ReadyPods;
use pre_stop::PreStopArguments;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The largest accepted cluster size, far above any useful one.
const MAX_SIZE: i64 = 99;

/// Scale a cluster whose member names are numbered from 0, such as db-0 and db-1.
///
/// The leader removes members numbered SIZE or higher. New members join when started with
/// --initial-cluster-state=auto.
#[derive(Parser)]
#[command(name = "decklog resize", bin_name = "decklog resize")]
#[command(after_help = examples(&["decklog resize 5 --endpoints db-0:2379"]))]
struct Resize {
    /// Desired number of members.
    #[arg(required_unless_present_any = ["clear", "chart_pre_stop"], value_parser = clap::value_parser!(u32).range(1..=MAX_SIZE))]
    size: Option<u32>,
    /// Clear the desired size, so that members can have any name.
    #[arg(long, conflicts_with_all = ["size", "wait"])]
    clear: bool,
    /// Condition to wait for before exiting.
    #[arg(long, value_enum, default_value = "all")]
    wait: WaitFor,
    /// Overall timeout, including any wait for the cluster to start.
    #[arg(long, value_name = "TIME", value_parser = time_limit, default_value = "5m")]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionArguments,
    #[command(flatten)]
    hook: HookArguments,
    #[command(flatten)]
    ready_pods: ReadyPods,
    #[command(flatten)]
    pre_stop: PreStopArguments,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum WaitFor {
    /// All desired members are voters, and excess members are removed.
    All,
    /// Excess members are removed.
    Removals,
    /// The desired size is stored.
    None,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(
        "the server runs etcd or an older Decklog version, which cannot store a cluster size: upgrade all members"
    )]
    Unsupported,
    #[error("another command changed the size concurrently")]
    Replaced,
    #[error("timed out, and the size may not be stored: {0}")]
    NotStored(String),
    #[error("timed out: {0}. The size is stored, and the cluster continues resizing automatically")]
    Unfinished(String),
    #[error(
        "{refusal}\nHelm leaves a rejected rollback pending, which blocks upgrades. To clear it, roll back \
         to revision {installed}, even if that revision failed."
    )]
    RefusedChange { refusal: HookRefusal, installed: u64 },
    #[error(transparent)]
    Hook(#[from] HookRefusal),
}

/// The progress of a resize, which is reported if the command times out.
#[derive(Default)]
struct ResizeProgress {
    is_stored: bool,
    /// The most recently printed reason for waiting.
    waits_for: String,
}

/// Runs `decklog resize` with the arguments after its name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let resize = Resize::parse_from(std::iter::once("decklog resize".into()).chain(args));
    runtime::run("resize", async {
        resize.run().await.map(|text| terminal::print(&text)).map_err(|error| without_prefix(&error))
    })
}

impl Resize {
    async fn run(&self) -> Result<String, Error> {
        if self.pre_stop.chart_pre_stop.is_some() {
            return Ok(pre_stop::run().await);
        }
        match ChartHook::from_args(self) {
            Some(hook) => hook.run().await,
            None => {
                self.resize(&self.connection.client(terminal::prompt_password).await?, self.timeout).await
            }
        }
    }

    async fn resize(&self, client: &EtcdClient, limit: Duration) -> Result<String, Error> {
        let mut progress = ResizeProgress::default();
        let members = match timeout(limit, self.reach_size(client, &mut progress)).await {
            Ok(members) => members?,
            Err(_elapsed) if progress.is_stored => return Err(Error::Unfinished(progress.reason())),
            Err(_elapsed) => return Err(Error::NotStored(progress.reason())),
        };
        let voters = names(members.iter().filter(|member| !member.is_learner));
        Ok(match self.size {
            Some(size) => format!("The desired size is {size}. Voters: {voters}.\n"),
            None => format!("The cluster has no desired size. Voters: {voters}.\n"),
        })
    }

    /// Stores the desired size, waits for the `--wait` condition, and returns the final member list.
    ///
    /// The size is set once more before returning. The leader queues that request behind any removal that an earlier
    /// size triggered, so such a removal cannot invalidate the result afterwards.
    async fn reach_size(
        &self,
        client: &EtcdClient,
        progress: &mut ResizeProgress,
    ) -> Result<Vec<Member>, Error> {
        let size = self.size.unwrap_or(0);
        let mut seems_done = false;
        loop {
            let should_set = seems_done || !progress.is_stored;
            let response = match should_set {
                true => client.call(SetSizeRequest { size }).await,
                false => client.call(GetSizeRequest {}).await,
            };
            let reason = match response {
                Ok(response) if response.size != size => return Err(Error::Replaced),
                Ok(response) => {
                    progress.is_stored = true;
                    match self.remaining_work(&response) {
                        None if seems_done => return Ok(response.members),
                        None => {
                            seems_done = true;
                            continue;
                        }
                        Some(reason) => reason,
                    }
                }
                Err(error) => {
                    client.switch_endpoint();
                    transient_reason(error)?
                }
            };
            seems_done = false;
            progress.report(reason);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Describes what the command still waits for, or returns `None` if the `--wait` condition is met.
    fn remaining_work(&self, response: &SizeResponse) -> Option<String> {
        let size = self.size.filter(|_| self.wait != WaitFor::None)?;
        let members = &response.members;
        let excess = || members.iter().filter(|member| !is_member_wanted(member, Some(size)));
        if excess().next().is_some() {
            let connected_id = response.header.as_ref().map(|header| header.member_id);
            let hint = match excess().any(|member| Some(member.id) == connected_id) {
                true => {
                    " (this command is connected to one of them, and will need another endpoint afterwards)"
                }
                false => "",
            };
            return Some(format!("the leader has yet to remove {}{hint}", names(excess())));
        }
        let voters = || members.iter().filter(|member| !member.is_learner);
        if let Some(voter) = voters().find(|voter| voter.name.is_empty()) {
            return Some(format!("voter {:x} has never started: start it, or remove it", voter.id));
        }
        if self.wait == WaitFor::Removals {
            return None;
        }
        let voting: BTreeSet<_> = voters().filter_map(|voter| ordinal(&voter.name)).collect();
        let missing = (0..u64::from(size)).filter(|number| !voting.contains(number));
        let missing: Vec<_> = missing.map(|number| number.to_string()).collect();
        if !missing.is_empty() {
            let (have, missing) = (voting.len(), missing.join(", "));
            return Some(format!(
                "{have} of {size} members are voters; these ordinals have yet to join: {missing}"
            ));
        }
        (voters().count() > voting.len()).then(|| {
            format!("some of the voters {} have no unique ordinal: remove those members", names(voters()))
        })
    }
}

impl ResizeProgress {
    fn report(&mut self, reason: String) {
        if reason != self.waits_for {
            let _ = terminal::print(&format!("Waiting: {reason}.\n"));
            self.waits_for = reason;
        }
    }

    fn reason(self) -> String {
        if self.waits_for.is_empty() { "no member responded".to_owned() } else { self.waits_for }
    }
}

/// Returns the message of a transient error, such as one from a cluster that is still starting. A permanent error is
/// returned as `Err`.
fn transient_reason(error: client::Error) -> Result<String, Error> {
    if let client::Error::Refused(status) = &error {
        let is_transient =
            matches!(status.code(), Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded)
                || ["for learner", "not leader", "too many requests"]
                    .iter()
                    .any(|suffix| status.message().ends_with(suffix));
        match status.code() {
            Code::Unimplemented => return Err(Error::Unsupported),
            _ if !is_transient => return Err(error.into()),
            _ => {}
        }
    }
    Ok(without_prefix(&error))
}

/// Returns an error's message without the server's `decklog: ` prefix, because this command prints its own prefix.
fn without_prefix(error: &impl ToString) -> String {
    error.to_string().trim_start_matches("decklog: ").to_owned()
}

fn names<'a>(members: impl Iterator<Item = &'a Member>) -> String {
    let mut names: Vec<_> = members.map(|member| member.name.as_str()).collect();
    names.sort_unstable_by_key(|name| (ordinal(name), *name));
    names.join(", ")
}

fn time_limit(text: &str) -> Result<Duration, &'static str> {
    parse_command_time(text)
        .ok()
        .filter(|time| !time.is_zero())
        .ok_or("expected a positive duration, such as 90s or 10m")
}

#[cfg(test)]
mod golden_tests;
