//! `decklog doctor`: reports the problems of a running Decklog or etcd cluster, each with a remedy.
//!
//! `collect` discovers the members and takes two samples (status and metrics) of each. `cluster_checks` and
//! `member_checks` contain pure functions that turn the samples into findings, with the help of `availability`, `space`
//! and `standby`. A *finding* is a problem, a warning or a skipped check. `report` prints the findings.

mod availability;
mod backup_path;
mod cluster_checks;
mod cluster_state;
mod collect;
mod layout;
mod member_checks;
mod report;
mod sample;
mod space;
mod standby;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use crate::config::parse_command_time;
use crate::net::client::{self, ConnectionArguments};
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::tools::{runtime, terminal};
use layout::Layout;
use report::{Level, Report};

/// Diagnose a running Decklog or etcd cluster and suggest a fix for each problem. This command is read-only and
/// works without quorum. Exits with 1 if it finds a problem.
#[derive(Parser)]
#[command(name = "decklog doctor", bin_name = "decklog doctor")]
#[command(after_help = examples(&[
    "decklog doctor --endpoints db-0:2379",
    "decklog doctor --strict -w json",
]))]
#[command(mut_arg("endpoints", |flag| flag.help("Comma-separated endpoints. All other cluster members are also checked")))]
#[command(mut_arg("command_timeout", |flag| flag.help("Does not apply to polling members (fixed 7s timeout)")))]
struct Arguments {
    /// Also exit with 1 on warnings or skipped checks.
    #[arg(long)]
    strict: bool,
    /// Also compare data hashes across voters and standbys. Each member reads all its data, which pauses writes on
    /// etcd.
    #[arg(long)]
    hash: bool,
    /// The members' --listen-metrics-urls, if their client ports do not serve metrics.
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    metrics_urls: Vec<String>,
    /// Also send the password or token to the client URLs of all members, even without verified TLS. Do not use this
    /// through a tunnel.
    #[arg(long)]
    cluster: bool,
    /// Each member is polled twice, this far apart.
    #[arg(long, value_name = "TIME", value_parser = parse_command_time, default_value = "5s")]
    interval: Duration,
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error("a URL contains a user name or password: remove the credentials and use --user")]
    UserInUrl,
    #[error("no Decklog or etcd member responded: {0}")]
    NoResponse(String),
}

/// Runs `decklog doctor` with the arguments after its name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let arguments = Arguments::parse_from(std::iter::once("decklog doctor".into()).chain(args));
    runtime::run("doctor", diagnose(&arguments))
}

async fn diagnose(arguments: &Arguments) -> Result<ExitCode, Error> {
    let report = Report::from_state(&collect::collect_state(arguments).await?);
    let printed =
        terminal::print(&arguments.output.render(|| report.text(Layout::for_stdout()), || report.json()));
    let fails =
        report.findings.iter().any(|(finding, _)| arguments.strict || finding.level == Level::Problem);
    Ok(if fails { ExitCode::FAILURE } else { printed })
}
