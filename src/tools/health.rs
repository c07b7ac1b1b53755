//! `decklog health`: queries a server's `/health`, and prints the result in one line. It works with any server that
//! implements this etcd endpoint, and is meant for probes in containers that have no shell or other binaries.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use http::{Response, StatusCode};
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use crate::config::{Url, UrlError, endpoint_url, parse_command_time};
use crate::net::client::{self, AccessArguments, printable, tls_failure};
use crate::net::tls::{self, TlsArguments};
use crate::net::{HttpConnection, Target, Tls};
use crate::tools::output::OutputArguments;
use crate::tools::{runtime, terminal};

/// Size limit for a `/health` response, far above what any server sends.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(10);

/// Check the health of each endpoint. Exits with 0 if all are healthy, or 1 otherwise.
#[derive(Parser)]
#[command(name = "decklog health")]
#[command(after_help = "Health checks do not require authentication, so no password or token is sent.

Examples:
  decklog health --endpoints db-0:2379,db-1:2379 --timeout 3s")]
#[command(mut_arg("endpoints", |flag| {
    flag.visible_alias("endpoint").default_value("http://127.0.0.1:2379")
        .help("Comma-separated endpoints. If the scheme is omitted, any TLS flag enables TLS")
}))]
#[command(mut_arg("dial_timeout", |flag| flag.default_value("0").help("Connection timeout. With 0, only --timeout applies")))]
#[command(mut_arg("command_timeout", |flag| flag.help("Default value for --timeout")))]
struct Options {
    /// Timeout per endpoint, including connection time. Default: 10s.
    #[arg(long, value_name = "TIME")]
    timeout: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
    #[command(flatten)]
    access: AccessArguments,
}

/// Why a server does not count as healthy.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    Tls(#[from] tls::Error),
    #[error("--timeout {0} is not valid: expected a positive duration, such as 5 or 500ms")]
    Timeout(String),
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error("{0} did not respond in time")]
    TimedOut(String),
    #[error("{url} cannot be reached: {source}")]
    Io { url: String, source: std::io::Error },
    #[error("{url} is unhealthy: {reason}")]
    Unhealthy { url: String, reason: String },
    #[error("{url} did not respond like an etcd server: {response:?}")]
    UnexpectedResponse { url: String, response: String },
}

/// The JSON body of a `/health` response.
#[derive(Deserialize)]
struct HealthBody {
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
    runtime::run("health", check_all(&options))
}

fn fail(error: &dyn std::error::Error) -> ExitCode {
    terminal::print_error(&format!("decklog health: {error}"))
}

async fn check_all(Options { timeout, output, access }: &Options) -> Result<ExitCode, Error> {
    let limit = match timeout {
        Some(text) => parse_command_time(text)
            .ok()
            .filter(|time| !time.is_zero())
            .ok_or_else(|| Error::Timeout(text.clone()))?,
        None => access.command_timeout.filter(|time| !time.is_zero()).unwrap_or(TIMEOUT),
    };
    let mut code = ExitCode::SUCCESS;
    for endpoint in access.servers().await? {
        let checked = check(&endpoint, access, limit).await;
        let printed = match &checked {
            _ if output.is_json() => {
                let error = checked.as_ref().err().map(ToString::to_string);
                let line = json!({ "endpoint": endpoint, "health": checked.is_ok(), "error": error });
                terminal::print(&format!("{line}\n"))
            }
            Ok(url) => terminal::print(&format!("{url} is healthy\n")),
            Err(error) => fail(error),
        };
        if checked.is_err() || printed != ExitCode::SUCCESS {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

async fn check(endpoint: &str, access: &AccessArguments, limit: Duration) -> Result<Url, Error> {
    let url = Url::parse(&endpoint_url(endpoint, access.requests_tls()))?;
    let target = Target::of(url.as_str()).ok_or_else(|| UrlError::Scheme(endpoint.to_owned()))?;
    let target = target.with_server_name(access.server_name());
    // Load the TLS files only for a TLS URL. A container may set etcdctl's variables for another port, with files that
    // this user cannot read.
    let tls = if url.is_secure() { access.tls.load() } else { TlsArguments::default().load() }?;
    let Ok(response) = timeout(limit, get_health(&target, &tls, access.effective_dial_timeout())).await
    else {
        return Err(Error::TimedOut(url.to_string()));
    };
    let response =
        response.inspect(|_| tls_failure::record_connection()).inspect_err(tls_failure::record_error);
    check_response(&url, &response.map_err(|source| Error::Io { url: url.to_string(), source })?)?;
    Ok(url)
}

async fn get_health(target: &Target, tls: &Tls, dial_limit: Duration) -> std::io::Result<Response<Bytes>> {
    timeout(dial_limit, HttpConnection::open(target, tls)).await??.get("/health", MAX_RESPONSE_BYTES).await
}

fn check_response(url: &Url, response: &Response<Bytes>) -> Result<(), Error> {
    let (url, status) = (url.to_string(), response.status());
    let Ok(HealthBody { health, reason }) = serde_json::from_slice(response.body()) else {
        let response =
            format!("{status}: {}", String::from_utf8_lossy(response.body())).chars().take(100).collect();
        return Err(Error::UnexpectedResponse { url, response });
    };
    if status == StatusCode::OK && health == "true" {
        return Ok(());
    }
    Err(Error::Unhealthy { url, reason: printable(&reason) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(status: u16, body: &'static str) -> String {
        let url = Url::parse("http://127.0.0.1:2379").expect("a URL");
        let response = Response::builder().status(status).body(body.into()).expect("a valid status");
        check_response(&url, &response)
            .map_or_else(|error| error.to_string(), |()| format!("{url} is healthy"))
    }

    #[test]
    fn an_endpoint_without_a_scheme_follows_the_flags() {
        let url = |endpoint, asks_for_tls| {
            Url::parse(&endpoint_url(endpoint, asks_for_tls)).map(|url| url.to_string()).ok()
        };
        assert_eq!(url("[::1]:2379", false).as_deref(), Some("http://[::1]:2379"));
        assert_eq!(url(" a:2379 ", true).as_deref(), Some("https://a:2379"));
        assert_eq!(url(":2379", false).as_deref(), Some("http://localhost:2379"));
        assert_eq!(url("http://a:2381", true).as_deref(), Some("http://a:2381"));
        // A mistyped scheme must not fall back to plaintext.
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
        assert!(outcome(503, r#"{"health":"false","reason":"a\u001b[2J"}"#).ends_with(": a [2J"));
        // etcd before 3.4 sends no reason.
        assert!(outcome(200, r#"{"health":"true"}"#).contains("is healthy"));
        assert!(outcome(404, "not found").contains("did not respond like"));
        assert!(outcome(200, "").contains("did not respond like"));
    }
}
