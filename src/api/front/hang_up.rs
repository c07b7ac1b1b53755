//! Detects that an HTTP/1 client has closed its connection while hyper is waiting for a response and is not reading.
//!
//! A client that has closed only its sending side looks the same but still expects its response. Therefore, only calls
//! that may wait indefinitely use this check.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};

use crate::base::budget::Permit;

/// The maximum number of bytes to read ahead from an HTTP/1 connection while checking for a disconnect. A disconnect
/// that follows more unread bytes is not detected.
const MAX_AHEAD_BYTES: usize = 31 << 10;
/// The maximum number of bytes that hyper gets from one read. hyper doubles its buffer whenever a read fills it, and
/// keeps that buffer while the connection is idle. Reads of this size never fill a buffer of 16 KiB.
const MAX_READ_BYTES: usize = 15 << 10;

/// The read half of an HTTP/1 connection. hyper reads from one clone, and each request has a clone in its extensions to
/// detect a disconnect. All clones live in the connection's task, so the lock is never contended.
#[derive(Clone)]
pub struct ClientInput(Arc<Mutex<ReadAhead>>);

struct ReadAhead {
    stream: Pin<Box<dyn AsyncRead + Send>>,
    /// Bytes that were read ahead while checking for a disconnect, and that hyper has not consumed yet.
    unread: BytesMut,
    /// Covers `unread`. Reading ahead stops if the memory is not available.
    permit: Permit,
}

impl ClientInput {
    pub fn new(stream: impl AsyncRead + Send + 'static, permit: Permit) -> Self {
        Self(Arc::new(Mutex::new(ReadAhead { stream: Box::pin(stream), unread: BytesMut::new(), permit })))
    }

    /// Returns `Ready` once the connection is closed or broken.
    pub fn poll_hang_up(&self, context: &mut Context<'_>) -> Poll<()> {
        let ReadAhead { stream, unread, permit } = &mut *self.0.lock();
        while unread.len() < MAX_AHEAD_BYTES && permit.try_resize(unread.capacity()) {
            let mut storage = [0; 1024];
            let mut chunk = ReadBuf::new(&mut storage);
            if ready!(stream.as_mut().poll_read(context, &mut chunk)).is_err() || chunk.filled().is_empty() {
                return Poll::Ready(());
            }
            unread.extend_from_slice(chunk.filled());
            // Wake the task, because hyper may be waiting for the bytes that were just read ahead.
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
        let ReadAhead { stream, unread, permit } = &mut *self.0.lock();
        if unread.is_empty() {
            *unread = BytesMut::new();
            permit.overdraw(0);
            let mut part =
                ReadBuf::new(buffer.initialize_unfilled_to(buffer.remaining().min(MAX_READ_BYTES)));
            ready!(stream.as_mut().poll_read(context, &mut part))?;
            let length = part.filled().len();
            buffer.advance(length);
            return Poll::Ready(Ok(()));
        }
        let length = unread.len().min(buffer.remaining()).min(MAX_READ_BYTES);
        buffer.put_slice(&unread[..length]);
        unread.advance(length);
        Poll::Ready(Ok(()))
    }
}
