//! Batches a connection's small writes, so that those made during one poll of the connection's task go out in one
//! system call. h2 flushes after each larger frame, so without batching, every response or event of a few hundred bytes
//! would cost a system call and a packet.
//!
//! Large writes go out immediately, without a copy. The socket is then corked: the kernel holds back partial packets
//! until the poll ends.
//!
//! The bytes read and written per poll are limited, so that neither a long response nor a flood of requests delays the
//! thread's other connections.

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

/// The maximum number of bytes to buffer until the current poll of the connection ends. A full buffer is written out
/// immediately. Every connection whose client stops reading may keep this much outside the memory budget.
const MAX_BUFFERED_BYTES: usize = 32 << 10;
/// The buffer capacity that an idle connection may retain.
const MAX_KEPT_BYTES: usize = 8 << 10;
/// A write of at least this size bypasses the write buffer, after the buffered bytes have been written. The first such
/// write in a poll of the connection is still copied into the buffer, because most messages end soon after it, and
/// three more system calls would cost more than the copy.
const LARGE_WRITE_BYTES: usize = 16 << 10;
/// The connection's task yields after writing this many bytes in one poll, which takes about 0.1 ms. A lower limit does
/// not reduce the latency of other connections.
const MAX_POLL_BYTES: usize = 128 << 10;
/// The connection's task stops reading after this many bytes in one poll, which is about a hundred small calls.
const MAX_READ_BYTES: usize = 32 << 10;
/// How many bytes to read from a client that is not reading its responses. Each further request would add another
/// response to memory.
const MAX_BLOCKED_READ_BYTES: usize = 1 << 20;
/// A connection that writes this many bytes without a break would occupy its thread's core for many milliseconds. From
/// then on, the thread sleeps briefly after every 200 µs of work (`WORK_BETWEEN_SLEEPS`), which is about one poll of
/// the connection.
const LONG_BURST_BYTES: usize = 4 << 20;
const WORK_BETWEEN_SLEEPS: Duration = Duration::from_micros(200);

/// A stream that can hold back partial packets, as with `TCP_CORK`.
pub trait Cork {
    /// Starts holding back partial packets if `holds_back` is true. Otherwise, sends the held packets and stops holding
    /// back.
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
    /// The number of bytes of `buffered` that have been written to the stream.
    written: usize,
    /// The number of bytes written to the stream in the current poll of the connection.
    poll_bytes: usize,
    /// The number of bytes written to the stream since the connection last had nothing more to write.
    burst_bytes: usize,
    /// Whether a write returned `Pending` in the current poll of the connection.
    has_more: bool,
    /// Whether the connection has written the maximum number of bytes for one poll. Its task must then wake itself to
    /// continue writing.
    hit_write_limit: bool,
    is_corked: bool,
    /// Whether the previous poll of the connection ended with bytes that the socket did not take. The buffer then takes
    /// no more, because the memory budget covers a response only until it is copied here.
    is_backed_up: bool,
    /// The number of bytes read in the current poll of the connection.
    read_bytes: usize,
    /// The number of bytes read while writes have been blocked, because the client is not reading.
    blocked_read_bytes: usize,
    /// Whether a read was deferred by a read limit. The task must then wake itself, unless it is waiting for the client
    /// to read responses.
    wants_to_read: bool,
    /// Whether the HTTP library has flushed since its last write, which means that no frame is partly written.
    is_between_frames: bool,
}

/// The stream that the HTTP library reads and writes. Its small writes are buffered until `FlushHandle::drive` sends
/// them.
pub struct BatchedStream<S>(Arc<Mutex<WriteBatch<S>>>);

/// The handle that writes out the buffer of a `BatchedStream`. The lock is needed because the HTTP library owns that
/// stream. Both handles live in one task, so the lock is never contended.
pub struct FlushHandle<S>(Arc<Mutex<WriteBatch<S>>>);

/// Wraps a stream for write batching, and returns it with the handle that flushes it. `may_sleep` allows the thread to
/// sleep briefly during long writes; it must be false if the thread has other work that must not wait.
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
        is_backed_up: false,
        read_bytes: 0,
        blocked_read_bytes: 0,
        wants_to_read: false,
        is_between_frames: false,
    }));
    (BatchedStream(shared.clone()), FlushHandle(shared))
}

/// Wraps the client side of a connection for write batching. Reads are not limited, because a server may accept no more
/// requests until its responses have been read.
pub fn batch_client_writes<S>(stream: S) -> (BatchedStream<S>, FlushHandle<S>) {
    let (stream, output) = batch_writes(stream, false);
    output.0.lock().limits_reads = false;
    (stream, output)
}

impl<S: AsyncWrite + Cork + Unpin> FlushHandle<S> {
    /// Runs a connection's future, and writes out the buffer after each poll.
    ///
    /// # Errors
    /// If the connection or a write fails.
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
                // Schedule the next poll after everything else that is ready on this thread, including other sockets.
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

    /// Returns a function with which another thread can shut down the connection's output. The function does nothing if
    /// it would have to wait.
    pub(super) fn disconnector(&self) -> Box<dyn Fn() + Send>
    where
        S: Send + 'static,
    {
        let shared = self.0.clone();
        Box::new(move || {
            if let Some(mut shared) = shared.try_lock() {
                // Ignore an error, which means that the connection is already broken.
                drop(Pin::new(&mut shared.stream).poll_shutdown(&mut Context::from_waker(Waker::noop())));
            }
        })
    }

    /// Writes a final frame before the connection closes, unless the write would block or another frame is partly
    /// written.
    pub(super) fn try_last_frame(&self, frame: &[u8]) {
        let mut shared = self.0.lock();
        if shared.is_between_frames {
            shared.buffered.extend_from_slice(frame);
            // Ignore the result, because the connection closes either way.
            drop(shared.poll_write_rest(&mut Context::from_waker(Waker::noop())));
        }
    }
}

impl<S: AsyncWrite + Cork + Unpin> WriteBatch<S> {
    /// Updates the read counters at the end of a poll. Returns whether the task must wake itself to read more.
    fn end_reads(&mut self, has_unwritten: bool) -> bool {
        let is_blocked = (has_unwritten || self.has_more) && self.poll_bytes == 0;
        let read = std::mem::take(&mut self.read_bytes);
        self.blocked_read_bytes = if is_blocked { self.blocked_read_bytes + read } else { 0 };
        std::mem::take(&mut self.wants_to_read) && self.blocked_read_bytes < MAX_BLOCKED_READ_BYTES
    }

    /// Updates the write counters at the end of a poll. Returns whether the task must wake itself to write more, and
    /// whether the thread should sleep first.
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
            // A TLS stream accepts bytes even while the socket is full, and buffers them until it is flushed.
            Poll::Ready(Ok(())) => Pin::new(&mut self.stream).poll_flush(context),
            unfinished => unfinished,
        };
        self.is_backed_up = written.is_pending();
        if self.is_backed_up && self.buffered.len() - self.written < self.buffered.capacity() {
            // The client may never read again, so keep only the unwritten bytes.
            (self.buffered, self.written) = (self.buffered[self.written..].to_vec(), 0);
        }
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
        // Reserve the space up front, to avoid copying the buffer as it grows.
        self.buffered.reserve(if taken >= LARGE_WRITE_BYTES { capacity } else { taken });
        for slice in slices {
            let chunk = &slice[..left.min(slice.len())];
            self.buffered.extend_from_slice(chunk);
            left -= chunk.len();
        }
        Poll::Ready(Ok(taken))
    }

    fn poll_capacity(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_backed_up {
            self.poll_write_rest(context)
        } else if self.buffered.len() < MAX_BUFFERED_BYTES {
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

    /// Writes nothing, because `FlushHandle::drive` flushes after each poll of the connection.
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

    /// Writes of any size are sent in order, by the end of the poll in which they were made.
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

    /// Regression test: with TLS and a full socket, the end of a response must not stay buffered until the next
    /// response.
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

    /// The socket must be uncorked when the poll ends, or the kernel would hold back the last packet for 200 ms.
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
