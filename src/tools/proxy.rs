//! `decklog gateway` and `decklog grpc-proxy`, which forward client traffic to a Decklog or etcd cluster.
//!
//! Both proxies give each client connection its own connection to one member, and forward the traffic. They store no
//! keys, watches or leases, and never retry a request. As in etcd, their flags cannot be set through environment
//! variables. This file contains the process lifecycle that they share.

mod endpoints;
pub(super) mod gateway;
pub(super) mod grpc;

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::config::{self, LogConfig};
use crate::net::{client, tls};
use crate::server::process::{self, StopSignals};
use crate::telemetry::logging;
use crate::tools::listener::{ListenError, Listener};
use crate::tools::pflag::SplitCommandLine;
use crate::tools::runtime;

#[derive(Subcommand)]
enum Verb {
    /// Serve clients until SIGTERM or SIGINT
    Start,
}

/// Why a proxy cannot start.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("{flag} is not supported: {remedy}")]
    Refused { flag: &'static str, remedy: &'static str },
    /// The client certificate has a Common Name. The message includes the wording of etcd's error for this case.
    #[error(
        "--cert has non empty Common Name ({0:?}), so every caller without a token would act as that user; use a \
         certificate without a Common Name"
    )]
    CommonName(String),
    #[error(transparent)]
    Endpoints(#[from] endpoints::Error),
    #[error(transparent)]
    Config(#[from] config::Error),
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Tls(#[from] tls::Error),
    #[error(transparent)]
    Log(#[from] logging::Error),
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Parses the command line, and runs `start` on a single thread until it fails or a stop signal arrives.
fn run<T: Parser>(args: Vec<OsString>, start: impl AsyncFnOnce(T) -> Result<!, Error>) -> ExitCode {
    let flags = match SplitCommandLine::new(T::command(), args).parse::<T>() {
        Ok((flags, _)) => flags,
        Err(code) => return code,
    };
    process::use_small_pages();
    let serve = async {
        let mut signals = StopSignals::listen()?;
        tokio::select! {
            failed = start(flags) => failed.map(|never| never),
            signal = signals.wait() => Ok::<_, Error>(signal),
        }
    };
    // An error is printed through `logging`, so that it appears after the log lines that are still queued.
    match runtime::block_on(serve).unwrap_or_else(|error| Err(error.into())) {
        Ok(signal) => {
            tracing::info!(signal, "stopped");
            logging::finish();
            ExitCode::SUCCESS
        }
        Err(error) => {
            logging::print_exit_reason(&format!("{}: {error}", T::command().get_name()));
            ExitCode::FAILURE
        }
    }
}

/// Starts logging JSON lines to standard error, as etcd does.
fn start_logging(level: &str) -> Result<(), Error> {
    Ok(logging::begin(&LogConfig { level: level.to_owned(), json: true, outputs: Vec::new() }, None)?)
}

fn notify_systemd() {
    process::notify_ready(std::env::var("NOTIFY_SOCKET").ok().as_deref());
}
