//! A connection without TLS, over TCP or a unix socket.

use std::io::{self, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::BytesMut;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use crate::base::system;

/// A socket that is registered with the tokio runtime on which it was created.
#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// A socket that is not registered with a tokio runtime, so it can move from one runtime to another.
#[derive(Debug)]
pub enum DetachedSocket {
    Tcp(std::net::TcpStream),
    Unix(StdUnixStream),
}

macro_rules! each {
    ($kind:ident, $socket:expr, $stream:ident => $value:expr) => {
        match $socket {
            $kind::Tcp($stream) => $value,
            $kind::Unix($stream) => $value,
        }
    };
}

impl Socket {
    /// Deregisters the socket from its tokio runtime.
    ///
    /// # Errors
    /// When the deregistration fails.
    pub fn detach(self) -> io::Result<DetachedSocket> {
        Ok(match self {
            Self::Tcp(stream) => DetachedSocket::Tcp(stream.into_std()?),
            Self::Unix(stream) => DetachedSocket::Unix(stream.into_std()?),
        })
    }

    /// Returns the remote address, or `None` for a unix socket.
    pub fn remote(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(stream) => stream.peer_addr().ok(),
            Self::Unix(_) => None,
        }
    }

    /// Sets `TCP_NODELAY`, so that small packets are sent immediately.
    ///
    /// # Errors
    /// OS errors.
    pub fn set_nodelay(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_nodelay(true),
            Self::Unix(_) => Ok(()),
        }
    }

    /// Sets or clears `TCP_CORK`. While it is set, partial packets are held back. Clearing it sends them.
    ///
    /// # Errors
    /// OS errors.
    pub fn cork(&self, enabled: bool) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => system::cork(stream.as_fd(), enabled),
            Self::Unix(_) => Ok(()),
        }
    }

    pub async fn readable(&self) -> io::Result<()> {
        each!(Self, self, stream => stream.readable().await)
    }

    pub async fn writable(&self) -> io::Result<()> {
        each!(Self, self, stream => stream.writable().await)
    }

    pub fn try_read_buf(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        each!(Self, self, stream => stream.try_read_buf(buffer))
    }

    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        each!(Self, self, stream => stream.try_write(bytes))
    }

    /// Returns the first unread byte without consuming it, or `None` at the end of the stream.
    ///
    /// # Errors
    /// I/O errors of the connection.
    pub async fn first_byte(&self) -> io::Result<Option<u8>> {
        loop {
            self.readable().await?;
            let mut byte = [0];
            let peek = || {
                let peeked = each!(Self, self, stream => recv(stream, &mut byte, RecvFlags::PEEK));
                peeked.map(|(length, _)| length).map_err(io::Error::from)
            };
            match each!(Self, self, stream => stream.try_io(Interest::READABLE, peek)) {
                Ok(0) => return Ok(None),
                Ok(_) => return Ok(Some(byte[0])),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Notifies the runtime that the socket has been drained, which saves a system call before the next wait. Call this
    /// method only on the thread of the socket's runtime. On another thread, data could arrive unnoticed in the
    /// meantime.
    pub fn clear_readiness(&self) {
        let nothing = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
        let nothing = each!(Self, self, stream => stream.try_io(Interest::READABLE, nothing));
        debug_assert!(nothing.is_err());
    }

    /// Returns an adapter that implements `Read` and `Write`, and fails with `WouldBlock` instead of waiting.
    pub fn non_blocking(&self) -> NonBlocking<'_> {
        NonBlocking(self)
    }
}

/// Implements non-blocking `Read` and `Write` for a `Socket`.
pub struct NonBlocking<'a>(&'a Socket);

impl Read for NonBlocking<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        each!(Socket, self.0, stream => stream.try_read(buffer))
    }
}

impl Write for NonBlocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        each!(Socket, self.0, stream => stream.try_write_vectored(buffers))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl DetachedSocket {
    /// Registers the socket with the current tokio runtime.
    ///
    /// # Errors
    /// When the registration fails.
    pub fn attach(self) -> io::Result<Socket> {
        Ok(match self {
            Self::Tcp(stream) => Socket::Tcp(TcpStream::from_std(stream)?),
            Self::Unix(stream) => Socket::Unix(UnixStream::from_std(stream)?),
        })
    }

    /// Returns a second handle for the same connection.
    ///
    /// # Errors
    /// When there are too many open files.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(stream) => Self::Tcp(stream.try_clone()?),
            Self::Unix(stream) => Self::Unix(stream.try_clone()?),
        })
    }
}

impl Write for DetachedSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        each!(Self, self, stream => stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        each!(Self, self.get_mut(), stream => Pin::new(stream).poll_read(context, buffer))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        each!(Self, self.get_mut(), stream => Pin::new(stream).poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        each!(Self, self.get_mut(), stream => Pin::new(stream).poll_write_vectored(context, buffers))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        each!(Self, self.get_mut(), stream => Pin::new(stream).poll_shutdown(context))
    }
}
