//! `decklog bench`: a load generator for any server with the etcd v3 API. It uses only the client API, and nothing
//! specific to Decklog. Requests are encoded in advance and responses are not decoded, so that the results measure the
//! server rather than this tool.

pub mod baseline;
mod cases;
mod client;
mod connections;
mod cpu;
mod drive;
mod kube;
mod report;
mod steering;
mod watching;

use std::error::Error;
use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Args, Command, FromArgMatches, Parser, ValueEnum};

use crate::config::parse_command_time;
use crate::net::client::{AccessArguments, ClientIdentity};
use crate::net::login::UserArguments;
use crate::net::tls::TlsArguments;
use crate::tools::output::OutputArguments;
use crate::tools::{runtime, terminal};
use connections::TargetServers;

const AFTER_HELP: &str = "\
`decklog bench kube` generates a synthetic Kubernetes control plane load.
For its options, see `decklog bench kube --help`.

Examples:
  decklog bench put --clients 100 --seconds 30 --endpoints test-host:2379
  decklog bench range --fill --serializable --endpoints test-host:2379";

/// The load to generate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Case {
    /// Write random keys.
    Put,
    /// Write every key once, then stop.
    Fill,
    /// Read single keys.
    Range,
    /// Run transactions with one comparison and one put.
    TxnPut,
    /// Run four reads per write.
    Mixed,
    /// Write one key that has many watchers. Each delivered event counts as an operation.
    WatchFanout,
    /// Write keys that have one watcher each. Each put counts as an operation.
    WatchKeys,
    /// Measure the latency from a put to its watch event.
    WatchLatency,
    /// Renew leases, using one lease and one stream per client.
    LeaseKeepalive,
    /// Read all keys, optionally in pages.
    RangeMany,
    /// Log in repeatedly as --user.
    Login,
}

/// Benchmark a server and report throughput, latency, errors and server CPU time.
#[derive(Clone, Debug, Parser)]
#[command(name = "decklog bench", after_help = AFTER_HELP)]
pub struct BenchOptions {
    /// Workload to run.
    pub case: Case,
    /// Comma-separated endpoints, used round-robin.
    #[arg(long, visible_alias = "endpoint", env = TlsArguments::variable("ETCDCTL_ENDPOINTS"))]
    #[arg(value_name = "URLS", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    #[arg(help_heading = TlsArguments::HELP_HEADING)]
    pub endpoints: Vec<String>,
    /// Number of concurrent requests, or of watchers for watch-fanout and watch-keys.
    #[arg(long, default_value_t = 100)]
    pub clients: usize,
    /// Number of watch streams. Default: one per watcher.
    #[arg(long)]
    pub streams: Option<usize>,
    /// Concurrent puts for watch-fanout and watch-keys. A put completes when all its watchers receive the event.
    #[arg(long, default_value_t = 1)]
    pub writers: usize,
    /// Number of connections, shared by all clients.
    #[arg(long, default_value_t = 10)]
    pub connections: usize,
    /// Key size in bytes.
    #[arg(long, default_value_t = 24)]
    pub key_size: usize,
    /// Value size in bytes.
    #[arg(long, default_value_t = 256)]
    pub value_size: usize,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 10_000)]
    pub keys: u64,
    /// Stop after this many operations.
    #[arg(long)]
    pub total: Option<u64>,
    /// Measurement duration in seconds.
    #[arg(long, value_parser = seconds, default_value_t = 10.0)]
    pub seconds: f64,
    /// Warm-up duration in seconds.
    #[arg(long, value_parser = seconds, default_value_t = 1.0)]
    pub warm_up: f64,
    /// Measure from the first line on standard input until EOF, instead of for a fixed duration.
    #[arg(long)]
    pub steered: bool,
    /// Send this many operations per second without waiting for responses (open loop). By default, each client
    /// waits for a response before sending its next request.
    #[arg(long, value_parser = positive_rate)]
    pub rate: Option<f64>,
    /// Use serializable instead of linearizable reads.
    #[arg(long)]
    pub serializable: bool,
    /// Maximum keys per range-many response, starting at a random key. 0 reads all keys.
    #[arg(long, default_value_t = 0)]
    pub limit: u64,
    /// Number of keys in the range that range-many requests with --limit. 0 extends the range to the last key.
    #[arg(long, default_value_t = 0)]
    pub within: u64,
    /// Revision for range-many to read. 0 means the latest.
    #[arg(long, default_value_t = 0)]
    pub revision: i64,
    /// Request only the key count in range-many.
    #[arg(long)]
    pub count_only: bool,
    /// Write all keys before the run. Read workloads need existing keys.
    #[arg(long)]
    pub fill: bool,
    /// Server process ID, for reporting CPU time, context switches and memory. Repeat to sum several servers.
    #[arg(long = "pid")]
    pub pids: Vec<u32>,
    /// Same as -w json.
    #[arg(long)]
    pub json: bool,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    #[command(flatten)]
    pub tls: TlsArguments,
    #[command(flatten)]
    pub user: UserArguments,
}

/// Benchmark a server and report throughput, latency, errors and server CPU time.
#[derive(Parser)]
#[command(name = "decklog bench", after_help = AFTER_HELP)]
struct Arguments {
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    options: BenchOptions,
    #[command(flatten)]
    lag: watching::WatcherLag,
}

/// Runs the tool with the arguments after `bench`.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let result = if args.first().is_some_and(|first| first == "kube") {
        parse("decklog bench kube", &args[1..]).and_then(run_kube)
    } else {
        parse("decklog bench", &args).and_then(run_case)
    };
    result.unwrap_or_else(|code| code)
}

fn run_case(
    (Arguments { output, mut options, lag }, access): (Arguments, AccessArguments),
) -> Result<ExitCode, ExitCode> {
    let result = block_on(async {
        let servers = TargetServers::from_arguments(&access).await?;
        // The `login` workload reads its credentials from `options`, so store them there, whichever source the password
        // came from.
        if let ClientIdentity::User { name, password } = servers.identity() {
            options.user = UserArguments { user: Some(name.clone()), password: Some(password.clone()) };
        }
        drive::drive(&options, &servers, lag).await
    })?;
    let text = if options.json || output.is_json() { result.json().to_string() } else { result.text() };
    Ok(print(&text, result.operations()))
}

fn run_kube((options, access): (kube::KubeOptions, AccessArguments)) -> Result<ExitCode, ExitCode> {
    let result = block_on(async {
        let servers = TargetServers::from_arguments(&access).await?;
        terminal::print_stderr(&format!("decklog bench: the target is {}", servers.endpoints.join(",")));
        kube::drive(&options, &servers).await
    })?;
    let text =
        if options.json || options.output.is_json() { result.json().to_string() } else { result.text() };
    Ok(print(&text, result.operations()))
}

/// Parses the arguments, or prints the error or help text and returns the exit code. Help goes to standard output and
/// exits with success.
fn parse<T: Parser>(name: &str, args: &[OsString]) -> Result<(T, AccessArguments), ExitCode> {
    let words = std::iter::once(OsString::from(name)).chain(args.iter().cloned());
    let matches = with_access(T::command()).try_get_matches_from(words);
    let parsed = matches.and_then(|matches| {
        Ok((T::from_arg_matches(&matches)?, AccessArguments::from_arg_matches(&matches)?))
    });
    parsed.map_err(|error| {
        if error.print().is_ok() && !error.use_stderr() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    })
}

/// Adds the connection and login flags (`AccessArguments`) that `command` lacks. Adding all of them would define some
/// twice, because the public `BenchOptions` has its own copies.
fn with_access(command: Command) -> Command {
    let access = AccessArguments::augment_args(Command::new("access"))
        .mut_arg("endpoints", |flag| {
            flag.visible_alias("endpoint").help("Comma-separated endpoints, used round-robin")
        })
        .mut_arg("dial_timeout", |flag| flag.default_value("10s"))
        .mut_arg("command_timeout", |flag| flag.help("Timeout after which a request counts as failed"));
    let missing = access
        .get_arguments()
        .filter(|flag| command.get_arguments().all(|existing| existing.get_id() != flag.get_id()));
    let missing: Vec<_> = missing.cloned().collect();
    command.args(missing)
}

fn seconds(text: &str) -> Result<f64, &'static str> {
    // `inf` and huge numbers mean a run without a time limit.
    const LONGEST: f64 = 1e9;
    match text.parse() {
        Ok(LONGEST..) => Ok(LONGEST),
        _ => parse_command_time(text).map(|time| time.as_secs_f64()),
    }
}

/// Parses a number per second. The limit keeps the time between two operations within a `Duration`.
fn positive_rate(text: &str) -> Result<f64, &'static str> {
    text.parse::<f64>().ok().filter(|rate| *rate >= 1e-6).ok_or("expected a number of at least 0.000001")
}

/// Parses the rate of a timer, whose period must not be zero. A number that is not positive disables the timer.
fn timer_rate(text: &str) -> Result<f64, &'static str> {
    match text.parse::<f64>() {
        Ok(rate) if rate <= 0.0 || rate.is_nan() => Ok(0.0),
        Ok(rate) if rate > 1e9 => Err("expected a number of at most 1000000000"),
        _ => positive_rate(text),
    }
}

fn whole_seconds(text: &str) -> Result<u32, &'static str> {
    let time = parse_command_time(text)?;
    u32::try_from(time.as_secs())
        .ok()
        .filter(|_| time.subsec_nanos() == 0)
        .ok_or("expected whole seconds, such as 90 or 5m")
}

fn block_on<T>(future: impl Future<Output = Result<T, Box<dyn Error>>>) -> Result<T, ExitCode> {
    let result = runtime::block_on(future).unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| fail(&error.to_string()))
}

/// Prints the benchmark's results and returns the exit code. A run in which no operation succeeded counts as failed.
fn print(text: &str, operations: u64) -> ExitCode {
    let printed = terminal::print(&format!("{text}\n"));
    if operations == 0 { ExitCode::FAILURE } else { printed }
}

fn fail(error: &str) -> ExitCode {
    terminal::print_error(&format!("decklog bench: {error}"))
}

#[cfg(test)]
mod golden_tests;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_that_cannot_be_scheduled_are_refused() {
        let has_rate = |rate: &str| {
            Arguments::try_parse_from(["bench", "put", format!("--rate={rate}").as_str()]).is_ok()
        };
        let has_churn = |rate: &str| {
            kube::KubeOptions::try_parse_from(["kube", format!("--churn={rate}").as_str()]).is_ok()
        };
        assert!(has_rate("0.5") && has_churn("0.5"));
        assert!(!has_rate("1e-300") && !has_churn("1e-300"));
        for rate in ["0", "-1", "NaN"] {
            assert!(!has_rate(rate) && has_churn(rate), "{rate}");
        }
        for rate in ["inf", "1e300"] {
            assert!(has_rate(rate) && !has_churn(rate), "{rate}");
        }
    }
}
