//! `decklog health`: asks a server's /health, and prints the result in one line. Works with any server that has etcd's
//! endpoint. It is for probes of containers without a shell and other programs.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use http::{Response, StatusCode};
use serde::Deserialize;
use tokio::runtime::Builder;
use tokio::time::timeout;

use crate::config::{Url, UrlError};
use crate::net::client::EndpointOrigin;
use crate::net::tls::{self, TlsArguments};
use crate::net::{HttpConnection, Target, Tls};
use crate::tools::terminal;

/// More than any server answers at /health.
const MAX_ANSWER_BYTES: usize = 64 << 10;

/// Checks the health of servers. Prints one line for each, and exits with 0 if all are healthy, else with 1.
#[derive(Debug, Parser)]
#[command(name = "decklog health")]
struct Options {
    #[command(flatten)]
    origin: EndpointOrigin,
    /// Servers, separated by commas: http://host:port, https://host:port, unix:///path, or host:port, which uses TLS if
    /// a flag of TLS is set.
    #[arg(long, visible_alias = "endpoint", env = TlsArguments::variable("ETCDCTL_ENDPOINTS"))]
    #[arg(value_name = "URLS", value_delimiter = ',', default_value = "http://127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Time limit for each server in seconds, including the time to connect.
    #[arg(long, default_value_t = 10.0)]
    timeout: f64,
    #[command(flatten)]
    tls: TlsArguments,
}

/// Why a server does not count as healthy.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    Tls(#[from] tls::Error),
    #[error("--timeout {0} is not valid: it must be above 0, in seconds")]
    Timeout(f64),
    #[error("{0} did not answer in time")]
    TooLate(String),
    #[error("{url} cannot be reached: {source}")]
    Io { url: String, source: std::io::Error },
    #[error("{url} is unhealthy: {reason}")]
    Unhealthy { url: String, reason: String },
    #[error("{url} does not answer like an etcd server: {answer:?}")]
    UnexpectedAnswer { url: String, answer: String },
}

/// The body of an answer of /health.
#[derive(Deserialize)]
struct Answer {
    health: String,
    #[serde(default)]
    reason: String,
}

/// Runs the tool with the arguments after `health`.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let args = std::iter::once(OsString::from("decklog health")).chain(args);
    let options = match Options::try_parse_from(args) {
        Ok(options) => options,
        Err(error) => {
            let printed = error.print().is_ok();
            return if printed && !error.use_stderr() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
        }
    };
    let endpoints = match options.origin.without_discovery(&options.endpoints) {
        Ok(endpoints) => endpoints,
        Err(error) => return terminal::print_error(&format!("decklog health: {error}")),
    };
    let codes = endpoints.iter().map(|endpoint| match check(endpoint, &options) {
        Ok(url) => terminal::print(&format!("{url} is healthy\n")),
        Err(error) => terminal::print_error(&format!("decklog health: {error}")),
    });
    let failures = codes.filter(|code| *code != ExitCode::SUCCESS).count();
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn check(endpoint: &str, options: &Options) -> Result<Url, Error> {
    let url = endpoint_url(endpoint, options.tls.asks_for_tls())?;
    let target = Target::of(url.as_str()).ok_or_else(|| UrlError::Scheme(endpoint.to_owned()))?;
    let time = Duration::try_from_secs_f64(options.timeout).ok().filter(|time| !time.is_zero());
    let time = time.ok_or(Error::Timeout(options.timeout))?;
    // A container may have etcdctl's variables for another port, with files that this user cannot read.
    let tls = if url.is_secure() { options.tls.load() } else { TlsArguments::default().load() }?;
    let failed = |source| Error::Io { url: url.to_string(), source };
    let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let asked = runtime.block_on(async { timeout(time, ask(&target, &tls)).await });
    // Does not wait for a name that is still being resolved.
    runtime.shutdown_background();
    let Ok(answer) = asked else { return Err(Error::TooLate(url.to_string())) };
    let answer = answer.map_err(failed)?;
    check_answer(&url, &answer)?;
    Ok(url)
}

/// As for etcdctl, an endpoint may lack its scheme.
fn endpoint_url(endpoint: &str, asks_for_tls: bool) -> Result<Url, UrlError> {
    match Url::parse(endpoint) {
        Err(UrlError::Scheme(address)) if !address.contains("://") => {
            let scheme = if asks_for_tls { "https" } else { "http" };
            let host = if address.starts_with(':') { "localhost" } else { "" };
            Url::parse(&format!("{scheme}://{host}{address}"))
        }
        parsed => parsed,
    }
}

async fn ask(target: &Target, tls: &Tls) -> std::io::Result<Response<Bytes>> {
    HttpConnection::open(target, tls).await?.get("/health", MAX_ANSWER_BYTES).await
}

fn check_answer(url: &Url, answer: &Response<Bytes>) -> Result<(), Error> {
    let (url, status) = (url.to_string(), answer.status());
    let Ok(Answer { health, reason }) = serde_json::from_slice(answer.body()) else {
        let answer =
            format!("{status}: {}", String::from_utf8_lossy(answer.body())).chars().take(100).collect();
        return Err(Error::UnexpectedAnswer { url, answer });
    };
    if status == StatusCode::OK && health == "true" { Ok(()) } else { Err(Error::Unhealthy { url, reason }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(status: u16, body: &'static str) -> String {
        let url = Url::parse("http://127.0.0.1:2379").expect("a URL");
        let answer = Response::builder().status(status).body(body.into()).expect("a valid status");
        check_answer(&url, &answer).map_or_else(|error| error.to_string(), |()| format!("{url} is healthy"))
    }

    #[test]
    fn an_endpoint_without_a_scheme_follows_the_flags() {
        let url =
            |endpoint, asks_for_tls| endpoint_url(endpoint, asks_for_tls).map(|url| url.to_string()).ok();
        assert_eq!(url("[::1]:2379", false).as_deref(), Some("http://[::1]:2379"));
        assert_eq!(url(" a:2379 ", true).as_deref(), Some("https://a:2379"));
        assert_eq!(url(":2379", false).as_deref(), Some("http://localhost:2379"));
        assert_eq!(url("http://a:2381", true).as_deref(), Some("http://a:2381"));
        // A mistyped scheme must not mean plain text.
        assert_eq!(url("htps://a:2379", false), None);
        assert_eq!(url("", false), None);
    }

    #[test]
    fn a_healthy_response_needs_status_and_body() {
        let good = r#"{"health":"true","reason":""}"#;
        let bad = r#"{"health":"false","reason":"RAFT NO LEADER"}"#;
        assert_eq!(outcome(200, good), "http://127.0.0.1:2379 is healthy");
        let unhealthy = "http://127.0.0.1:2379 is unhealthy: RAFT NO LEADER";
        assert_eq!(outcome(503, bad), unhealthy);
        assert_eq!(outcome(200, bad), unhealthy);
        assert!(outcome(503, good).contains("is unhealthy"));
        // etcd before 3.4 sends no reason.
        assert!(outcome(200, r#"{"health":"true"}"#).contains("is healthy"));
        assert!(outcome(404, "not found").contains("does not answer like"));
        assert!(outcome(200, "").contains("does not answer like"));
    }
}
