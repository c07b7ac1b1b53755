//! `decklog gateway` and `decklog grpc-proxy`, which forward client traffic to a Decklog or etcd cluster.
//!
//! Both proxies give each client connection its own connection to one member, and forward the traffic. They store no
//! keys, watches or leases, and never retry a request. As in etcd, their flags cannot be set through environment
//! variables. This file contains what they share: the process lifecycle and the listeners.

mod endpoints;
pub(super) mod gateway;
pub(super) mod grpc;

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Parser, Subcommand};
use tokio::net::lookup_host;
use tokio::sync::Semaphore;

use crate::config::{self, BindAddress, LogConfig};
use crate::net::{self, Acceptor, BindOptions, Socket, client, tls};
use crate::server::process::{self, StopSignals};
use crate::telemetry::logging;
use crate::tools::pflag::SplitCommandLine;
use crate::tools::runtime;

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The file descriptors reserved for everything except connections: listeners, certificate files and DNS lookups.
const RESERVED_FILES: usize = 32;

#[derive(Subcommand)]
enum Verb {
    /// Serve clients until SIGTERM or SIGINT
    Start,
}

/// Why a proxy cannot start.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot listen on {address:?}: {source}; set {flag} to a free HOST:PORT on this host")]
    Listen { flag: &'static str, address: String, source: io::Error },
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
fn run<T: Parser>(args: Vec<OsString>, start: impl AsyncFnOnce(T) -> Result<Infallible, Error>) -> ExitCode {
    let flags = match SplitCommandLine::new(T::command(), args).parse::<T>() {
        Ok((flags, _)) => flags,
        Err(code) => return code,
    };
    process::use_small_pages();
    let serve = async {
        let mut signals = StopSignals::listen()?;
        tokio::select! {
            failed = start(flags) => failed.map(|never| match never {}),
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
    Ok(logging::begin(&LogConfig { level: level.to_owned(), json: true, outputs: Vec::new() })?)
}

fn notify_systemd() {
    process::notify_ready(std::env::var("NOTIFY_SOCKET").ok().as_deref());
}

struct Listener {
    acceptor: Acceptor,
    address: SocketAddr,
    /// Limits the client connections, so that each has a file descriptor left for its member connection. Further
    /// clients wait to be accepted.
    connection_slots: Arc<Semaphore>,
}

impl Listener {
    /// Binds a listener to `address`. As in Go, a port without a host means all addresses, and a host name resolves to
    /// its IPv4 address if it has one.
    async fn open(flag: &'static str, address: &str) -> Result<Self, Error> {
        let open = async {
            let host = if address.starts_with(':') { "0.0.0.0" } else { "" };
            let found = lookup_host(format!("{host}{address}")).await?.min_by_key(SocketAddr::is_ipv6);
            let found = found.ok_or(io::ErrorKind::AddrNotAvailable)?;
            let listener = net::bind(&BindAddress::Tcp(found), BindOptions { all: &[], reuse_port: false })?;
            let address = listener.address()?.unwrap_or(found);
            let slots = process::use_all_files()?.saturating_sub(RESERVED_FILES) / 2;
            let slots = Arc::new(Semaphore::new(slots.clamp(1, Semaphore::MAX_PERMITS)));
            Ok(Self { acceptor: listener.attach()?, address, connection_slots: slots })
        };
        open.await.map_err(|source| Error::Listen { flag, address: address.to_owned(), source })
    }

    /// Accepts connections forever, and serves each one in its own task.
    async fn serve<F>(self, serve: impl Fn(Socket) -> F) -> Infallible
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        loop {
            let slot =
                self.connection_slots.clone().acquire_owned().await.expect("the semaphore is never closed");
            let socket = match self.acceptor.accept().await.and_then(|socket| socket.attach()) {
                Ok(socket) => socket,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            // `set_nodelay` fails only if the client has disconnected, which the first read also reports.
            drop(socket.set_nodelay());
            let served = Box::pin(serve(socket));
            tokio::spawn(async move {
                if let Err(error) = served.await {
                    tracing::debug!(%error, "client connection failed");
                }
                drop(slot);
            });
        }
    }
}
