//! A connection that several threads can write to without blocking. Members use it for raft messages.

use std::io::{self, BufRead, ErrorKind, Read, Write};
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::{Mutex, MutexGuard};
use rustls::Connection;
use tokio_rustls::TlsStream;

use super::socket::{DetachedSocket, Socket};
use super::stream::Stream;

#[derive(Debug)]
pub struct SharedStream {
    socket: Socket,
    session: Option<Session>,
}

/// The TLS state of a connection. It is locked because writers on several threads encrypt with the same state. The lock
/// is held only while a few bytes are encrypted or decrypted, and during non-blocking system calls.
type Session = Arc<Mutex<Connection>>;

/// A connection that is not registered with a tokio runtime. It can move to another runtime, or be written to from
/// another thread.
pub struct DetachedStream {
    socket: DetachedSocket,
    session: Option<Session>,
}

/// A reader that clears the socket's readiness after a short read. A read that does not fill its buffer has drained the
/// socket, so the next read needs no system call to find that out.
struct DrainingReader<'a>(&'a Socket);

impl Read for DrainingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.non_blocking().read(buffer)?;
        if (1..buffer.len()).contains(&read) {
            self.0.clear_readiness();
        }
        Ok(read)
    }
}

impl From<Stream> for SharedStream {
    fn from(stream: Stream) -> Self {
        let (socket, session) = match stream {
            Stream::Plain(socket) => return Self { socket, session: None },
            Stream::Tls(stream) => match *stream {
                TlsStream::Client(stream) => {
                    let (socket, session) = stream.into_inner();
                    (socket, Connection::Client(session))
                }
                TlsStream::Server(stream) => {
                    let (socket, session) = stream.into_inner();
                    (socket, Connection::Server(session))
                }
            },
        };
        Self { socket, session: Some(Arc::new(Mutex::new(session))) }
    }
}

impl SharedStream {
    /// Waits until there may be something to read.
    ///
    /// # Errors
    /// I/O errors of the connection.
    pub async fn readable(&self) -> io::Result<()> {
        let has_plaintext = |session: &Session| session.lock().reader().fill_buf().is_ok();
        if self.session.as_ref().is_some_and(has_plaintext) {
            return Ok(());
        }
        self.socket.readable().await
    }

    /// Reads the available data, and returns the number of bytes, or 0 at the end of the stream. The buffer grows only
    /// if it is full. Call this method only on the thread of the connection's runtime; on another thread, data could
    /// arrive unnoticed.
    ///
    /// # Errors
    /// `WouldBlock`, and I/O errors of the connection.
    pub fn try_read_buf(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        let spare_capacity = buffer.capacity() - buffer.len();
        let Some(session) = &self.session else {
            let read = self.socket.try_read_buf(buffer)?;
            if (1..spare_capacity).contains(&read) {
                self.socket.clear_readiness();
            }
            return Ok(read);
        };
        let mut session = session.lock();
        loop {
            match session.reader().fill_buf() {
                Ok(read) => {
                    let length =
                        if spare_capacity == 0 { read.len() } else { read.len().min(spare_capacity) };
                    buffer.extend_from_slice(&read[..length]);
                    session.reader().consume(length);
                    return Ok(length);
                }
                // All decrypted data has been read.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                // The remote end closed the connection without a TLS `close_notify`. Treat that as a normal end,
                // because the message framing reveals any truncation.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                Err(error) => return Err(error),
            }
            session.read_tls(&mut DrainingReader(&self.socket))?;
            let processed = session.process_new_packets();
            processed.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        }
    }

    pub async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }

    /// Accepts some of the bytes for sending, and returns how many. With TLS, accepted bytes may stay buffered until
    /// `flush` is called.
    ///
    /// # Errors
    /// `WouldBlock` if no bytes were accepted, and I/O errors of the connection.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let Some(session) = &self.session else {
            return self.socket.try_write(bytes);
        };
        let mut session = session.lock();
        self.send(&mut session)?;
        let taken = session.writer().write(bytes)?;
        match self.send(&mut session) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(taken),
        }
    }

    /// Checks whether bytes that `try_write` accepted are still buffered, so that `flush` must be called.
    pub fn needs_flush(&self) -> bool {
        self.session.as_ref().is_some_and(|session| session.lock().wants_write())
    }

    /// Waits until all bytes that `try_write` accepted have been sent. This method is cancel safe.
    ///
    /// # Errors
    /// I/O errors of the connection.
    pub async fn flush(&self) -> io::Result<()> {
        while self.needs_flush() {
            self.socket.writable().await?;
            match self.session.as_ref().map_or(Ok(()), |session| self.send(&mut session.lock())) {
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn send(&self, session: &mut MutexGuard<'_, Connection>) -> io::Result<()> {
        while session.wants_write() {
            session.write_tls(&mut self.socket.non_blocking())?;
        }
        Ok(())
    }

    /// Deregisters the connection from its tokio runtime.
    ///
    /// # Errors
    /// When the deregistration fails.
    pub fn detach(self) -> io::Result<DetachedStream> {
        Ok(DetachedStream { socket: self.socket.detach()?, session: self.session })
    }
}

impl DetachedStream {
    /// Registers the connection with the current tokio runtime.
    ///
    /// # Errors
    /// When the registration fails.
    pub fn attach(self) -> io::Result<SharedStream> {
        Ok(SharedStream { socket: self.socket.attach()?, session: self.session })
    }

    /// Returns a second handle for the same connection.
    ///
    /// # Errors
    /// When there are too many open files.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self { socket: self.socket.try_clone()?, session: self.session.clone() })
    }

    /// Writes a few bytes without blocking. They may be dropped if the send buffer is full, which happens when the
    /// remote end has not read for a long time.
    ///
    /// # Errors
    /// I/O errors of the connection, or if only some of the bytes fit. The caller must then close the connection,
    /// because the remote end would take later bytes for the missing ones.
    pub fn write_now(&mut self, bytes: &[u8]) -> io::Result<()> {
        let written = match &self.session {
            None => self.socket.write(bytes).and_then(|written| match written == bytes.len() {
                true => Ok(()),
                false => {
                    Err(io::Error::new(ErrorKind::WriteZero, "the send buffer took only part of a message"))
                }
            }),
            Some(session) => {
                let mut session = session.lock();
                let mut written = session.writer().write_all(bytes);
                while written.is_ok() && session.wants_write() {
                    written = session.write_tls(&mut self.socket).map(drop);
                }
                written
            }
        };
        match written {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::net::testing::{secured, shared};

    /// A transfer size that exceeds the socket and TLS buffers.
    const BYTES: usize = 8 << 20;

    async fn read_all(stream: &SharedStream, bytes: usize) -> Vec<u8> {
        let mut read = BytesMut::with_capacity(1 << 16);
        while read.len() < bytes {
            read.reserve(1 << 16);
            stream.readable().await.expect("the connection is open");
            match stream.try_read_buf(&mut read) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}"),
            }
        }
        read.to_vec()
    }

    async fn write_all(stream: &SharedStream, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            stream.writable().await.expect("the connection is open");
            match stream.try_write(bytes) {
                Ok(taken) => bytes = &bytes[taken..],
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}"),
            }
        }
        stream.flush().await.expect("the connection is open");
    }

    #[tokio::test]
    async fn everything_arrives_in_order_with_tls_and_without() {
        let (local, remote) = secured().await;
        for (local, remote) in [shared().await, (local.into(), remote.into())] {
            let sent: Vec<u8> = (0..BYTES).map(|index| (index / 1000 % 251) as u8).collect();
            let (read, ()) = tokio::join!(read_all(&remote, BYTES), write_all(&local, &sent));
            assert!(read == sent, "{} bytes arrived", read.len());
            // Send in the opposite direction, while the first direction is idle.
            let (read, ()) = tokio::join!(read_all(&local, 5), write_all(&remote, b"heard"));
            assert_eq!(read, b"heard");
            drop(local);
            assert!(read_all(&remote, 1).await.is_empty(), "the stream ends");
        }
    }

    #[tokio::test]
    async fn a_small_buffer_gets_a_tls_record_in_parts() {
        let (local, remote) = secured().await;
        let (local, remote): (SharedStream, SharedStream) = (local.into(), remote.into());
        write_all(&local, b"one record").await;
        for part in [b"one r", b"ecord"] {
            let mut read = BytesMut::with_capacity(part.len());
            while read.is_empty() {
                remote.readable().await.expect("the connection is open");
                if let Err(error) = remote.try_read_buf(&mut read) {
                    assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}");
                }
            }
            assert_eq!(&read[..], &part[..]);
        }
    }

    #[tokio::test]
    async fn a_write_that_is_cut_short_fails() {
        let (local, _remote) = shared().await;
        let mut local = local.detach().expect("detached");
        let error = local.write_now(&vec![0; 8 * BYTES]).expect_err("the send buffer is smaller");
        assert_eq!(error.kind(), ErrorKind::WriteZero);
    }

    /// A member that receives raft messages sends keepalives from a thread other than the reading thread.
    #[tokio::test]
    async fn another_thread_can_write() {
        let (local, remote) = secured().await;
        for (local, remote) in [shared().await, (local.into(), remote.into())] {
            let local: SharedStream = local;
            let local = local.detach().expect("detached");
            let mut second_handle = local.try_clone().expect("a second handle");
            let local = local.attach().expect("attached");
            thread::spawn(move || second_handle.write_now(b"alive"))
                .join()
                .expect("no panic")
                .expect("written");
            assert_eq!(read_all(&remote, 5).await, b"alive");
            write_all(&local, b"and well").await;
            assert_eq!(read_all(&remote, 8).await, b"and well");
        }
    }
}
