//! `decklog ui`: serves the web console on loopback, for a Decklog or etcd cluster.
//!
//! The console acts with the credentials from the command line, so every request for data must include the secret from
//! the printed link. The secret is sent in a header, which pages from other sites cannot set, and other local users do
//! not know it.

mod members;
mod relay;
mod search;

use std::ffi::OsString;
use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use bytes::Bytes;
use clap::Parser;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rand::distr::{Alphanumeric, SampleString};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tonic::body::Body;

use crate::api::ui::{self, JSON, TEXT};
use crate::net::client::{self, ConnectionArguments, EtcdClient, MemberClients, TrustPolicy};
use crate::tools::help_text::examples;
use crate::tools::{runtime, terminal};
use members::poll_members;

const SECRET_HEADER: &str = "decklog-secret";
const SECRET_LENGTH: usize = 32;
/// The most concurrent connections; further ones wait to be accepted. A browser opens six.
const MAX_CONNECTIONS: usize = 256;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long the console waits for each member's status.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_METRICS_BYTES: usize = 16 << 20;
const NO_SECRET: &str = "Open the full link printed by decklog ui. The link changes on every start.\n";

/// Serve the web console locally for a Decklog or etcd cluster. Prints the console's URL and runs until
/// interrupted.
#[derive(Parser)]
#[command(name = "decklog ui", bin_name = "decklog ui")]
#[command(after_help = examples(&["decklog ui --read-only --endpoints db-0:2379"]))]
struct Arguments {
    /// Port to listen on at 127.0.0.1. Default: any free port.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Also send the password or token to the client URLs of all members, even without verified TLS. Do not use this
    /// through a tunnel.
    #[arg(long)]
    cluster: bool,
    /// Reject all changes, regardless of the user's permissions.
    #[arg(long)]
    read_only: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Runtime(#[from] io::Error),
    #[error("cannot listen on 127.0.0.1:{0}: {1}; choose another --port")]
    Listen(u16, io::Error),
}

/// The HTTP server that serves the web console for one cluster.
pub(super) struct ConsoleServer {
    listener: TcpListener,
    /// The labels for the cluster in the page header: its endpoints, or a description of a temporary copy.
    names: Vec<String>,
    secret: String,
    read_only: bool,
    is_copy: bool,
    client: EtcdClient,
    members: MemberClients,
}

/// Runs `decklog ui` with the arguments after its name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let arguments = Arguments::parse_from(std::iter::once("decklog ui".into()).chain(args));
    runtime::run("ui", serve(arguments))
}

async fn serve(Arguments { port, cluster, read_only, connection }: Arguments) -> Result<ExitCode, Error> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.map_err(|error| Error::Listen(port, error))?;
    let client = connection.client(terminal::prompt_password).await?;
    client.run_with_timeout(client.connect()).await?;
    let trusted = TrustPolicy::from_flags(cluster, &connection.access.tls);
    let (names, members) =
        (client.endpoints(), MemberClients::new(client.with_timeout(Some(MEMBER_TIMEOUT)), trusted));
    let console =
        ConsoleServer { listener, names, secret: new_secret(), read_only, is_copy: false, client, members };
    let text = format!("Open {}\nKeep the link private: it grants your permissions.\n", console.link()?);
    if terminal::print(&text) != ExitCode::SUCCESS {
        return Ok(ExitCode::FAILURE);
    }
    console.serve().await
}

fn new_secret() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), SECRET_LENGTH)
}

impl ConsoleServer {
    /// Creates the console for `decklog open`. The page header shows `source`, so that nobody mistakes the temporary
    /// copy for a live cluster.
    pub(super) async fn for_copy(client: EtcdClient, source: &str, read_only: bool) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (names, members) = (
            vec![format!("Temporary copy of {source}")],
            MemberClients::new(client.clone(), TrustPolicy::Endpoints),
        );
        Ok(Self { listener, names, secret: new_secret(), read_only, is_copy: true, client, members })
    }

    pub(super) fn link(&self) -> io::Result<String> {
        Ok(format!("http://{}/ui/#secret={}", self.listener.local_addr()?, self.secret))
    }

    /// Accepts and serves connections forever. Must run within a tokio `LocalSet`.
    pub(super) async fn serve(self) -> ! {
        let console = Rc::new(self);
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let permit = permits.clone().acquire_owned().await.expect("the semaphore is never closed");
            let Ok((socket, _)) = console.listener.accept().await else {
                // `accept` failed because the client has disconnected, or the process is out of file descriptors.
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let console = console.clone();
            spawn_local(async move {
                let service = service_fn(|request| async { Ok::<_, !>(console.respond(request).await) });
                // With a timer, hyper closes connections that send no request.
                let mut server = http1::Builder::new();
                let served = server.timer(TokioTimer::new()).serve_connection(TokioIo::new(socket), service);
                // Ignore connection errors, because browsers disconnect at any time.
                drop((served.await, permit));
            });
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        if let Some(file) = ui::file(&request) {
            return file.map(Body::new);
        }
        let response = match (request.method(), request.uri().path()) {
            (_, "/") => ui::redirect(),
            _ if !self.has_secret(&request) => ui::response(StatusCode::FORBIDDEN, TEXT, NO_SECRET),
            (&Method::POST, _) => return relay::respond(&self.client, request, self.read_only).await,
            (&Method::GET, "/metrics") => self.metrics().await,
            (&Method::GET, "/ui/members.json") => {
                relay::response(poll_members(&self.client, &self.members).await)
            }
            (&Method::GET, ui::SESSION) => {
                let (endpoints, user) = (&self.names, self.client.user());
                let session = json!({ "endpoints": endpoints, "user": user, "read_only": self.read_only, "is_copy": self.is_copy });
                ui::response(StatusCode::OK, JSON, session.to_string())
            }
            _ => ui::response(StatusCode::NOT_FOUND, TEXT, "404 page not found\n"),
        };
        response.map(Body::new)
    }

    fn has_secret(&self, request: &Request<Incoming>) -> bool {
        let given = request.headers().get(SECRET_HEADER);
        given.is_some_and(|given| verify_slices_are_equal(given.as_bytes(), self.secret.as_bytes()).is_ok())
    }

    async fn metrics(&self) -> Response<Full<Bytes>> {
        match self.client.get("/metrics", MAX_METRICS_BYTES).await {
            Ok(response) => ui::response(response.status(), TEXT, response.into_body()),
            Err(error) => ui::response(StatusCode::BAD_GATEWAY, TEXT, error.to_string()),
        }
    }
}
