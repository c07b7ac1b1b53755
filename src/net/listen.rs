//! Listeners: TCP with the options that a server needs, and unix sockets.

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
/// When a silent connection gets its first keepalive probe, and the interval of the next ones. Probes keep the
/// connection known to firewalls, and find peers that have vanished.
const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A listening socket that no runtime watches.
#[derive(Debug)]
pub enum Listener {
    Tcp(std::net::TcpListener),
    Unix(StdUnixListener),
}

/// A listener on the current runtime.
#[derive(Debug)]
pub enum Acceptor {
    Tcp(TcpListener),
    Unix(UnixListener),
}

#[derive(Clone, Copy, Debug)]
pub struct BindOptions<'a> {
    /// All addresses that the server listens on.
    pub all: &'a [BindAddress],
    /// Another process may accept on the same port.
    pub reuse_port: bool,
}

/// Opens a listening socket.
///
/// # Errors
/// `AddrInUse`, and other errors of the system.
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
    // As Go does for every listener. Otherwise a restart would have to wait until the system has forgotten old
    // connections.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    // Accepted connections inherit this option.
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(KEEPALIVE_TIME).with_interval(KEEPALIVE_INTERVAL),
    )?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// The address to bind. As in Go, `0.0.0.0` also means every IPv6 address, if the system has IPv6. If flags also name
/// an IPv6 address with the same port, that one has its own socket. Then `0.0.0.0` is IPv4 only.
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

/// Replaces the socket file of a server that has ended, and no other file.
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
    /// `None` for a unix socket.
    ///
    /// # Errors
    /// Errors of the system.
    pub fn address(&self) -> io::Result<Option<SocketAddr>> {
        match self {
            Self::Tcp(listener) => listener.local_addr().map(Some),
            Self::Unix(_) => Ok(None),
        }
    }

    /// A second handle. The two accept in turn.
    ///
    /// # Errors
    /// When there are too many open files.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(listener) => Self::Tcp(listener.try_clone()?),
            Self::Unix(listener) => Self::Unix(listener.try_clone()?),
        })
    }

    /// # Errors
    /// When the current runtime cannot watch it.
    pub fn attach(self) -> io::Result<Acceptor> {
        Ok(match self {
            Self::Tcp(listener) => Acceptor::Tcp(TcpListener::from_std(listener)?),
            Self::Unix(listener) => Acceptor::Unix(UnixListener::from_std(listener)?),
        })
    }
}

impl Acceptor {
    /// The next connection. Cancel safe.
    ///
    /// # Errors
    /// Errors of the system, such as too many open files. The next call may succeed.
    pub async fn accept(&self) -> io::Result<DetachedSocket> {
        Ok(match self {
            Self::Tcp(listener) => DetachedSocket::Tcp(listener.accept().await?.0.into_std()?),
            Self::Unix(listener) => DetachedSocket::Unix(listener.accept().await?.0.into_std()?),
        })
    }
}
