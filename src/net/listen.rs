//! Listeners on unix sockets and on TCP, with the socket options that a server needs.

use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener as StdUnixListener, UnixStream as StdUnixStream};
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, Protocol, Socket as RawSocket, TcpKeepalive, Type};
use tokio::net::{TcpListener, UnixListener};

use super::socket::DetachedSocket;
use crate::config::BindAddress;

const BACKLOG: i32 = 4096;
/// The idle time before a connection's first TCP keepalive probe. Probes keep firewalls from dropping the connection,
/// and detect remote ends that have vanished.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A listening socket that is not registered with a tokio runtime.
#[derive(Debug)]
pub enum Listener {
    Tcp(std::net::TcpListener),
    Unix(StdUnixListener),
}

/// A listening socket that is registered with the current tokio runtime.
#[derive(Debug)]
pub enum Acceptor {
    Tcp(TcpListener),
    Unix(UnixListener),
}

#[derive(Clone, Copy, Debug)]
pub struct BindOptions<'a> {
    /// All addresses that the server listens on.
    pub all: &'a [BindAddress],
    /// Whether to set `SO_REUSEPORT`, so that another process may listen on the same port.
    pub reuse_port: bool,
}

/// Opens a listening socket.
///
/// # Errors
/// `AddrInUse`, and other OS errors.
pub fn bind(address: &BindAddress, options: BindOptions<'_>) -> io::Result<Listener> {
    match address {
        BindAddress::Tcp(address) => {
            bind_tcp(with_ipv6(*address, options.all), options.reuse_port).map(Listener::Tcp)
        }
        BindAddress::Unix(path) => bind_unix(path).map(Listener::Unix),
    }
}

fn bind_tcp(address: SocketAddr, reuse_port: bool) -> io::Result<std::net::TcpListener> {
    let socket = RawSocket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Set `SO_REUSEADDR`, as Go does for every listener. Without it, a restart would have to wait until the previous
    // process's connections have left `TIME_WAIT`.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    // Accepted connections inherit the keepalive option from the listener.
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(KEEPALIVE_INTERVAL),
    )?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Returns the address to bind. As in Go, `0.0.0.0` also covers all IPv6 addresses if the system supports IPv6. But if
/// `all` has an IPv6 address with the same port, that address gets its own socket, and `0.0.0.0` stays IPv4-only.
fn with_ipv6(address: SocketAddr, all: &[BindAddress]) -> SocketAddr {
    let is_ipv4_wildcard = address.is_ipv4() && address.ip().is_unspecified();
    let is_same_port_v6 = |other: &BindAddress| matches!(other, BindAddress::Tcp(other) if other.is_ipv6() && other.port() == address.port());
    let has_ipv6 = || RawSocket::new(Domain::IPV6, Type::STREAM, Some(Protocol::TCP)).is_ok();
    if is_ipv4_wildcard && !all.iter().any(is_same_port_v6) && has_ipv6() {
        SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), address.port())
    } else {
        address
    }
}

/// Binds a unix socket. A stale socket file on which no server listens is removed first; any other file is left alone.
fn bind_unix(path: &Path) -> io::Result<StdUnixListener> {
    let is_socket = path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket());
    let is_refused = |error: &io::Error| error.kind() == ErrorKind::ConnectionRefused;
    if is_socket && StdUnixStream::connect(path).is_err_and(|error| is_refused(&error)) {
        rustix::fs::unlink(path)?;
    }
    let listener = StdUnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

impl Listener {
    /// Returns the bound address, or `None` for a unix socket.
    ///
    /// # Errors
    /// OS errors.
    pub fn address(&self) -> io::Result<Option<SocketAddr>> {
        match self {
            Self::Tcp(listener) => listener.local_addr().map(Some),
            Self::Unix(_) => Ok(None),
        }
    }

    /// Returns a second handle for the socket. Each incoming connection is accepted by only one of the handles.
    ///
    /// # Errors
    /// When there are too many open files.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(listener) => Self::Tcp(listener.try_clone()?),
            Self::Unix(listener) => Self::Unix(listener.try_clone()?),
        })
    }

    /// Registers the listener with the current tokio runtime.
    ///
    /// # Errors
    /// When the registration fails.
    pub fn attach(self) -> io::Result<Acceptor> {
        Ok(match self {
            Self::Tcp(listener) => Acceptor::Tcp(TcpListener::from_std(listener)?),
            Self::Unix(listener) => Acceptor::Unix(UnixListener::from_std(listener)?),
        })
    }
}

impl Acceptor {
    /// Accepts the next connection. This method is cancel safe.
    ///
    /// # Errors
    /// OS errors, such as too many open files. The next call may succeed.
    pub async fn accept(&self) -> io::Result<DetachedSocket> {
        Ok(match self {
            Self::Tcp(listener) => DetachedSocket::Tcp(listener.accept().await?.0.into_std()?),
            Self::Unix(listener) => DetachedSocket::Unix(listener.accept().await?.0.into_std()?),
        })
    }
}
