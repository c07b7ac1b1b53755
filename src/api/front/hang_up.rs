//! Notices that an HTTP/1 client has closed its connection, while hyper waits for an answer and does not read.
//! A client that has closed only its sending side looks the same. So only calls without an end of their own ask.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};

/// The end of a connection is noticed behind at most this many unread bytes.
const MAX_AHEAD_BYTES: usize = 64 << 10;

/// The reading side of a connection. The protocol reads from one clone, and each request has one among its
/// extensions. All of them live in the connection's task, so there is never a wait for the lock.
#[derive(Clone)]
pub struct ClientInput(Arc<Mutex<ReadAhead>>);

struct ReadAhead {
    stream: Pin<Box<dyn AsyncRead + Send>>,
    /// Bytes that were read in search of the end, and that the protocol has not taken yet.
    unread: BytesMut,
}

impl ClientInput {
    pub fn new(stream: impl AsyncRead + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(ReadAhead { stream: Box::pin(stream), unread: BytesMut::new() })))
    }

    /// Ready when the connection is closed or broken.
    pub fn poll_hang_up(&self, context: &mut Context<'_>) -> Poll<()> {
        let ReadAhead { stream, unread } = &mut *self.0.lock();
        while unread.len() < MAX_AHEAD_BYTES {
            let mut storage = [0; 1024];
            let mut chunk = ReadBuf::new(&mut storage);
            if ready!(stream.as_mut().poll_read(context, &mut chunk)).is_err() || chunk.filled().is_empty() {
                return Poll::Ready(());
            }
            unread.extend_from_slice(chunk.filled());
            // The protocol may be waiting for these bytes.
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl AsyncRead for ClientInput {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let ReadAhead { stream, unread } = &mut *self.0.lock();
        if unread.is_empty() {
            return stream.as_mut().poll_read(context, buffer);
        }
        let length = unread.len().min(buffer.remaining());
        buffer.put_slice(&unread[..length]);
        unread.advance(length);
        Poll::Ready(Ok(()))
    }
}
