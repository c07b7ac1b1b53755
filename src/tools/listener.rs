//! A TCP listener for the long-running tools: the proxies and `decklog backup follow`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::Semaphore;

use crate::config::BindAddress;
use crate::net::{self, Acceptor, BindOptions, Socket};
use crate::server::process;

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The file descriptors reserved for everything except connections: listeners, certificate files and DNS lookups.
const RESERVED_FILES: usize = 32;

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address:?}: {source}; set {flag} to a free HOST:PORT on this host")]
pub(super) struct ListenError {
    flag: &'static str,
    address: String,
    source: io::Error,
}

pub(super) struct Listener {
    acceptor: Acceptor,
    pub address: SocketAddr,
    /// Limits the client connections, so that each has a file descriptor left for its member connection. Further
    /// clients wait to be accepted.
    connection_slots: Arc<Semaphore>,
}

impl Listener {
    /// Binds a listener to `address`. As in Go, a port without a host means all addresses, and a host name resolves to
    /// its IPv4 address if it has one.
    pub async fn open(flag: &'static str, address: &str) -> Result<Self, ListenError> {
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
        open.await.map_err(|source| ListenError { flag, address: address.to_owned(), source })
    }

    /// Accepts connections forever, and serves each one in its own task.
    pub async fn serve<F>(self, serve: impl Fn(Socket) -> F) -> !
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
