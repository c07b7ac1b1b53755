//! Batches the small writes of a connection. A turn is one poll of the connection's task, and its small writes go out
//! in one system call.
//! Without batching, an answer or event of a few hundred bytes would cost a system call and a packet. The reason is
//! that h2 flushes after each larger frame.
//! Large writes go out at once, without a copy. The system holds back partial packets until the turn is over.
//! A turn also has a maximum of bytes. So neither a long answer nor a flood of requests delays the other connections.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::base::yielding;
use crate::net::Stream;

/// The maximum of bytes that wait for the end of the turn. Further ones are written at once.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// Buffer capacity that an idle connection keeps.
const MAX_KEPT_BYTES: usize = 8 << 10;
/// A write of this size bypasses the buffer. The buffered bytes go out first. The first such frame of a turn is copied,
/// because most messages end soon after it, and three more system calls would cost more than the copy.
const LARGE_WRITE_BYTES: usize = 16 << 10;
/// A turn is over after this many bytes, which takes about 0.1 ms. Shorter turns do not reduce the delay of others.
const MAX_POLL_BYTES: usize = 128 << 10;
/// A turn reads no more after this many bytes: about a hundred small calls.
const MAX_READ_BYTES: usize = 32 << 10;
/// The bytes that a client may send while it takes none. Each further request would add an answer to the memory.
const MAX_BLOCKED_READ_BYTES: usize = 1 << 20;
/// A connection that writes this much without a break would occupy its thread's core for many ms. From then on the
/// thread sleeps briefly after each `WORK`, which is about one turn.
const LONG_BURST_BYTES: usize = 4 << 20;
const WORK_BETWEEN_SLEEPS: Duration = Duration::from_micros(200);

/// A stream that can hold back partial packets.
pub trait Cork {
    /// Holds back partial packets, or sends them and all later ones.
    fn cork(&self, holds_back: bool) -> io::Result<()>;
}

impl Cork for Stream {
    fn cork(&self, holds_back: bool) -> io::Result<()> {
        self.socket().cork(holds_back)
    }
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

struct WriteBatch<S> {
    stream: S,
    may_sleep: bool,
    limits_reads: bool,
    buffered: Vec<u8>,
    /// Bytes of `waiting` that the stream has taken.
    written: usize,
    /// Bytes that the stream has taken in this turn.
    poll_bytes: usize,
    /// Bytes that the stream has taken since the connection last had nothing more to write.
    burst_bytes: usize,
    /// A write had to wait in this turn.
    has_more: bool,
    /// The turn has reached its maximum of bytes. The task must then wake itself for the next turn.
    hit_write_limit: bool,
    is_corked: bool,
    /// Bytes that were read in this turn, and since the client last took some.
    read_bytes: usize,
    blocked_read_bytes: usize,
    /// A read was put off. The task must wake itself for it, unless it waits for the client to take bytes.
    wants_to_read: bool,
    /// The protocol's code has flushed since its last write, so no frame is incomplete.
    is_between_frames: bool,
}

/// The handle for the protocol's code, which reads and writes.
pub struct BatchedStream<S>(Arc<Mutex<WriteBatch<S>>>);

/// The handle that writes the buffer out. The lock is needed because the protocol's code owns the other handle. Both
/// live in one task, so there is never a wait for it.
pub struct FlushHandle<S>(Arc<Mutex<WriteBatch<S>>>);

/// Creates both handles of a stream. `sleeps`: whether the thread may sleep briefly during long writes. False if other
/// work of the thread must not wait.
pub fn batch_writes<S>(stream: S, may_sleep: bool) -> (BatchedStream<S>, FlushHandle<S>) {
    let shared = Arc::new(Mutex::new(WriteBatch {
        stream,
        may_sleep,
        limits_reads: true,
        buffered: Vec::new(),
        written: 0,
        poll_bytes: 0,
        burst_bytes: 0,
        has_more: false,
        hit_write_limit: false,
        is_corked: false,
        read_bytes: 0,
        blocked_read_bytes: 0,
        wants_to_read: false,
        is_between_frames: false,
    }));
    (BatchedStream(shared.clone()), FlushHandle(shared))
}

/// The same for a client. It always reads, because a server may take no more requests until its answers are read.
pub fn batch_client_writes<S>(stream: S) -> (BatchedStream<S>, FlushHandle<S>) {
    let (stream, output) = batch_writes(stream, false);
    output.0.lock().limits_reads = false;
    (stream, output)
}

impl<S: AsyncWrite + Cork + Unpin> FlushHandle<S> {
    /// Runs a connection's future, and writes the buffer after each turn.
    ///
    /// # Errors
    /// Those of the connection, and failed writes.
    pub async fn drive<E: Into<BoxError>>(
        &self,
        mut connection: Pin<&mut impl Future<Output = Result<(), E>>>,
    ) -> Result<(), BoxError> {
        poll_fn(|context| {
            self.0.lock().poll_bytes = 0;
            let polled = connection.as_mut().poll(context);
            let mut shared = self.0.lock();
            // If the write is pending, the stream wakes the task when it can continue.
            let written = shared.poll_write_rest(context);
            let must_read_more = shared.end_reads(written.is_pending());
            let (hit_write_limit, must_sleep) = shared.end_poll();
            drop(shared);
            if hit_write_limit || must_read_more {
                // First run everything else that is ready on this thread, also other sockets.
                let _pending = pin!(tokio::task::yield_now()).poll(context);
            }
            if hit_write_limit {
                // Let other threads use the core. Otherwise puts take 50 % longer while a large range is sent.
                if must_sleep {
                    yielding::yield_cpu_after(WORK_BETWEEN_SLEEPS)
                } else {
                    yielding::yield_without_sleep()
                }
            }
            match written {
                Poll::Ready(Err(error)) => Poll::Ready(Err(error.into())),
                Poll::Ready(Ok(())) | Poll::Pending => polled.map_err(Into::into),
            }
        })
        .await?;
        Ok(poll_fn(|context| self.0.lock().poll_write_rest(context)).await?)
    }

    /// A function with which another thread ends the output, if that is possible without a wait.
    pub(super) fn disconnector(&self) -> Box<dyn Fn() + Send>
    where
        S: Send + 'static,
    {
        let shared = self.0.clone();
        Box::new(move || {
            if let Some(mut shared) = shared.try_lock() {
                // After an error the connection is gone anyway.
                drop(Pin::new(&mut shared.stream).poll_shutdown(&mut Context::from_waker(Waker::noop())));
            }
        })
    }

    /// Writes a last frame, if that is possible without a wait.
    pub(super) fn try_last_frame(&self, frame: &[u8]) {
        let mut shared = self.0.lock();
        if shared.is_between_frames {
            shared.buffered.extend_from_slice(frame);
            // The connection closes, whatever the result.
            drop(shared.poll_write_rest(&mut Context::from_waker(Waker::noop())));
        }
    }
}

impl<S: AsyncWrite + Cork + Unpin> WriteBatch<S> {
    /// Returns whether the task must wake itself to read more.
    fn end_reads(&mut self, has_unwritten: bool) -> bool {
        let is_blocked = (has_unwritten || self.has_more) && self.poll_bytes == 0;
        let read = std::mem::take(&mut self.read_bytes);
        self.blocked_read_bytes = if is_blocked { self.blocked_read_bytes + read } else { 0 };
        std::mem::take(&mut self.wants_to_read) && self.blocked_read_bytes < MAX_BLOCKED_READ_BYTES
    }

    /// Returns whether the task must wake itself for another turn, and whether the thread sleeps before it.
    fn end_poll(&mut self) -> (bool, bool) {
        let has_more = std::mem::take(&mut self.has_more);
        self.burst_bytes = if has_more { self.burst_bytes.saturating_add(self.poll_bytes) } else { 0 };
        (std::mem::take(&mut self.hit_write_limit), self.may_sleep && self.burst_bytes >= LONG_BURST_BYTES)
    }

    fn poll_write_out(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffered.len() {
            let rest = &self.buffered[self.written..];
            let taken = ready!(Pin::new(&mut self.stream).poll_write(context, rest))?;
            if taken == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += taken;
            self.poll_bytes += taken;
        }
        self.written = 0;
        if self.buffered.capacity() > MAX_KEPT_BYTES {
            self.buffered = Vec::new();
        }
        self.buffered.clear();
        Poll::Ready(Ok(()))
    }

    fn poll_write_rest(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = match self.poll_write_out(context) {
            // TLS also takes bytes while the socket is full, and keeps them until a flush.
            Poll::Ready(Ok(())) => Pin::new(&mut self.stream).poll_flush(context),
            unfinished => unfinished,
        };
        if std::mem::take(&mut self.is_corked) {
            self.stream.cork(false)?;
        }
        written
    }

    fn poll_take(&mut self, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if self.poll_bytes >= MAX_POLL_BYTES {
            self.hit_write_limit = true;
            return Poll::Pending;
        }
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        let is_first = self.burst_bytes + self.poll_bytes == 0 && self.buffered.len() < LARGE_WRITE_BYTES;
        if bytes >= LARGE_WRITE_BYTES && !(is_first && bytes < 2 * LARGE_WRITE_BYTES) {
            if !self.is_corked {
                self.stream.cork(true)?;
                self.is_corked = true;
            }
            ready!(self.poll_write_out(context))?;
            let taken = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices))?;
            self.poll_bytes += taken;
            return Poll::Ready(Ok(taken));
        }
        ready!(self.poll_capacity(context))?;
        let capacity = MAX_BUFFERED_BYTES.saturating_sub(self.buffered.len());
        let mut left = bytes.min(capacity);
        let taken = left;
        // Spares the copies of a growing buffer.
        self.buffered.reserve(if taken >= LARGE_WRITE_BYTES { capacity } else { taken });
        for slice in slices {
            let chunk = &slice[..left.min(slice.len())];
            self.buffered.extend_from_slice(chunk);
            left -= chunk.len();
        }
        Poll::Ready(Ok(taken))
    }

    fn poll_capacity(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffered.len() < MAX_BUFFERED_BYTES {
            Poll::Ready(Ok(()))
        } else {
            self.poll_write_out(context)
        }
    }
}

impl<S: AsyncWrite + Cork + Unpin> AsyncWrite for BatchedStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut shared = self.0.lock();
        let taken = shared.poll_take(context, slices);
        shared.has_more |= taken.is_pending();
        shared.is_between_frames = false;
        taken
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Writes nothing, because `FlushHandle::drive` flushes at the end of the turn.
    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().is_between_frames = true;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        ready!(shared.poll_write_out(context))?;
        Pin::new(&mut shared.stream).poll_shutdown(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BatchedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        let hit_read_limit =
            shared.read_bytes >= MAX_READ_BYTES || shared.blocked_read_bytes >= MAX_BLOCKED_READ_BYTES;
        if hit_read_limit && shared.limits_reads {
            shared.wants_to_read = true;
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut shared.stream).poll_read(context, buffer);
        shared.read_bytes += buffer.filled().len() - before;
        read
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    impl Cork for tokio::io::DuplexStream {
        fn cork(&self, _holds_back: bool) -> io::Result<()> {
            Ok(())
        }
    }

    /// All bytes of a turn are sent when it ends, in order, for writes of any size.
    #[tokio::test]
    async fn writes_of_any_size_arrive_in_order() {
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut stream, output) = batch_writes(near, true);
        let sizes = [1, 500, LARGE_WRITE_BYTES, 3, MAX_BUFFERED_BYTES, 7, 200_000, 0, 100];
        let expected: Vec<u8> =
            sizes.iter().zip(1u8..).flat_map(|(size, byte)| std::iter::repeat_n(byte, *size)).collect();
        let reader = tokio::spawn(async move {
            let mut read = Vec::new();
            far.read_to_end(&mut read).await.map(|_| read)
        });
        let mut write = Box::pin(async {
            for (size, byte) in sizes.iter().zip(1u8..) {
                stream.write_all(&vec![byte; *size]).await?;
                stream.flush().await?;
                tokio::task::yield_now().await;
            }
            Ok::<(), io::Error>(())
        });
        output.drive(write.as_mut()).await.expect("reader is open");
        drop(write);
        drop((output, stream));
        let read = reader.await.expect("reader does not panic").expect("stream is closed");
        assert!(read == expected, "{} bytes arrived of {}", read.len(), expected.len());
    }

    impl Cork for tokio::io::BufWriter<tokio::io::DuplexStream> {
        fn cork(&self, _holds_back: bool) -> io::Result<()> {
            Ok(())
        }
    }

    /// Prevents this bug: with TLS and a full socket, the end of an answer waited for the next answer.
    #[tokio::test(start_paused = true)]
    async fn bytes_that_the_stream_has_buffered_arrive() {
        let (near, mut far) = tokio::io::duplex(10);
        let (mut stream, output) = batch_writes(tokio::io::BufWriter::new(near), true);
        let write = pin!(async {
            stream.write_all(&[7; 100]).await?;
            std::future::pending::<io::Result<()>>().await
        });
        let mut read = [0; 100];
        tokio::select! {
            ended = output.drive(write) => panic!("{ended:?}"),
            _ = tokio::time::timeout(Duration::from_secs(1), far.read_exact(&mut read)) => {}
        }
        assert_eq!(read, [7; 100]);
    }

    #[tokio::test]
    async fn one_poll_writes_at_most_the_byte_limit() {
        let (near, mut far) = tokio::io::duplex(10 * MAX_POLL_BYTES);
        let (mut stream, output) = batch_writes(near, true);
        let chunk = vec![7; LARGE_WRITE_BYTES];
        let mut write = pin!(async {
            for _ in 0..=2 * MAX_POLL_BYTES / LARGE_WRITE_BYTES {
                stream.write_all(&chunk).await?;
            }
            Ok::<(), io::Error>(())
        });
        let mut drive = pin!(output.drive(write.as_mut()));
        let mut read = vec![0; 10 * MAX_POLL_BYTES];
        for expected_bytes in [MAX_POLL_BYTES, MAX_POLL_BYTES, LARGE_WRITE_BYTES] {
            let is_done = poll_fn(|context| Poll::Ready(drive.as_mut().poll(context).is_ready())).await;
            assert_eq!(is_done, expected_bytes < MAX_POLL_BYTES);
            assert_eq!(far.read(&mut read).await.expect("connection is open"), expected_bytes);
        }
    }

    #[test]
    fn long_writes_make_the_thread_sleep() {
        let (near, _far) = tokio::io::duplex(2 * LONG_BURST_BYTES);
        let (mut stream, output) = batch_writes(near, true);
        let (chunk, chunks) = (vec![7; LARGE_WRITE_BYTES], MAX_POLL_BYTES / LARGE_WRITE_BYTES);
        let mut poll_once = |chunks| {
            output.0.lock().poll_bytes = 0;
            let mut context = Context::from_waker(std::task::Waker::noop());
            let taken =
                (0..chunks).filter(|_| Pin::new(&mut stream).poll_write(&mut context, &chunk).is_ready());
            (taken.count(), output.0.lock().end_poll())
        };
        for polls in 1..=LONG_BURST_BYTES / MAX_POLL_BYTES {
            assert_eq!(poll_once(chunks + 1), (chunks, (true, polls * MAX_POLL_BYTES == LONG_BURST_BYTES)));
        }
        assert_eq!(poll_once(1), (1, (false, false)));
        assert_eq!(poll_once(chunks + 1), (chunks, (true, false)));
    }

    /// Otherwise the system would hold back the last packet for 200 ms.
    #[cfg(not(portable))]
    #[tokio::test]
    async fn socket_is_corked_until_the_poll_ends() {
        use crate::net::Socket;

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("port is free");
        let near =
            tokio::net::TcpStream::connect(listener.local_addr().expect("bound")).await.expect("it is open");
        let near = Stream::Plain(Socket::Tcp(near));
        let (mut far, _) = listener.accept().await.expect("client connects");
        let (mut stream, output) = batch_writes(near, true);
        let is_corked = || match output.0.lock().stream.socket() {
            Socket::Tcp(stream) => rustix::net::sockopt::tcp_cork(stream).expect("connection is open"),
            Socket::Unix(_) => panic!("not a TCP socket"),
        };
        let mut write = pin!(async {
            stream.write_all(b"small").await?;
            assert!(!is_corked(), "small writes are sent together without holding back packets");
            stream.write_all(&[7; LARGE_WRITE_BYTES]).await?;
            assert!(!is_corked(), "so is the first large one");
            stream.write_all(&[7; LARGE_WRITE_BYTES]).await?;
            assert!(is_corked());
            Ok::<(), io::Error>(())
        });
        output.drive(write.as_mut()).await.expect("reader is open");
        assert!(!is_corked());
        let mut read = vec![0; 5 + 2 * LARGE_WRITE_BYTES];
        far.read_exact(&mut read).await.expect("all bytes arrive");
        assert!(read.starts_with(b"small\x07"));
    }

    #[tokio::test]
    async fn a_broken_connection_fails_the_driver() {
        let (near, far) = tokio::io::duplex(10);
        let (mut stream, output) = batch_writes(near, true);
        drop(far);
        let write = std::pin::pin!(async {
            stream.write_all(b"into the void").await?;
            std::future::pending::<Result<(), io::Error>>().await
        });
        assert!(output.drive(write).await.is_err());
    }
}
