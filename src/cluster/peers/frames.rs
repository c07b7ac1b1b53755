//! Length-prefixed protobuf messages (*frames*) on a plain connection, as used for raft messages between Decklog
//! members. `FrameReader` buffers incomplete frames. With a gRPC stream instead, a replicated put would cost 20% more
//! CPU.

use std::io::{Error, ErrorKind, Result};

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use tokio::task::consume_budget;

use crate::net::SharedStream;

/// The first bytes on a connection for raft messages. The preface has the same length as HTTP/2's.
pub const PREFACE: &[u8; 24] = b"DECKLOG MEMBER STREAM 1\n";
const LENGTH_BYTES: usize = 4;
/// Capacity that is reserved in the read buffer at a time.
const READ_BYTES: usize = 64 << 10;
/// More capacity is reserved when the read buffer has less free space than this.
const MIN_FREE_BYTES: usize = 4 << 10;
/// Messages of at least this size keep the buffer that they were read into. Smaller ones are copied, because the raft
/// log may hold them for a long time, which would keep the whole buffer alive.
const LARGE_BYTES: usize = READ_BYTES / 2;

/// Appends the length of a message to `out`, then the message.
pub(super) fn put_frame(message: &impl Message, out: &mut Vec<u8>) {
    let bytes = message.encoded_len();
    out.reserve(LENGTH_BYTES + bytes);
    out.extend(u32::try_from(bytes).expect("a request is below 4 GiB").to_be_bytes());
    message.encode_raw(out);
}

/// Buffers the bytes that arrive on a connection, and splits them into length-prefixed messages.
pub(super) struct FrameReader {
    buffer: BytesMut,
    /// The size limit of a message.
    max_bytes: usize,
    /// Whether data has arrived since the last call of `has_received`.
    has_received: bool,
}

impl FrameReader {
    pub fn new(max_bytes: usize) -> Self {
        Self { buffer: BytesMut::new(), max_bytes, has_received: false }
    }

    /// Sets the size limit of the next messages.
    pub fn set_max_bytes(&mut self, max_bytes: usize) {
        self.max_bytes = max_bytes;
    }

    /// Returns whether data has arrived since the last call. This shows progress while a long message is still
    /// incomplete.
    pub fn has_received(&mut self) -> bool {
        std::mem::take(&mut self.has_received)
    }

    /// Reads the next message. Returns `None` if the connection was closed between messages. Cancel safe.
    ///
    /// # Errors
    /// I/O errors of the connection. `InvalidData` if a message is too long or invalid, `UnexpectedEof` if it is
    /// incomplete.
    pub async fn next<M: Message + Default>(&mut self, stream: &SharedStream) -> Result<Option<M>> {
        loop {
            // Yield to other tasks occasionally, or a connection that always has data would monopolize the thread.
            consume_budget().await;
            if let Some(message) = self.take()? {
                return Ok(Some(M::decode(message)?));
            }
            if !self.read_more(stream).await? {
                return if self.buffer.is_empty() { Ok(None) } else { Err(ErrorKind::UnexpectedEof.into()) };
            }
        }
    }

    /// Waits for data, and returns it without consuming it. Returns an empty slice if the connection was closed.
    ///
    /// # Errors
    /// I/O errors of the connection.
    pub async fn peek(&mut self, stream: &SharedStream) -> Result<&[u8]> {
        while self.buffer.is_empty() && self.read_more(stream).await? {}
        Ok(&self.buffer)
    }

    /// Waits until the connection is readable, and buffers the bytes that have arrived. Returns `false` if the
    /// connection was closed.
    async fn read_more(&mut self, stream: &SharedStream) -> Result<bool> {
        self.reserve_capacity();
        stream.readable().await?;
        match stream.try_read_buf(&mut self.buffer) {
            Ok(0) => return Ok(false),
            Ok(_) => self.has_received = true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Ensures free space in the buffer for the next read. A large message keeps its buffer, so above `READ_BYTES` the
    /// buffer grows only to the end of the message. The declared length is untrusted, so the buffer also grows only in
    /// proportion to the bytes that have arrived.
    fn reserve_capacity(&mut self) {
        let (filled, capacity) = (self.buffer.len(), self.buffer.capacity());
        let frame_bytes = self.next_length().map_or(0, |bytes| LENGTH_BYTES + bytes);
        let is_large = frame_bytes > filled.max(READ_BYTES);
        if is_large && filled == capacity {
            let mut larger = BytesMut::with_capacity(frame_bytes.min(3 * filled + READ_BYTES));
            larger.extend_from_slice(&self.buffer);
            self.buffer = larger;
        } else if !is_large && capacity - filled < MIN_FREE_BYTES {
            self.buffer.reserve(READ_BYTES);
        }
    }

    fn next_length(&self) -> Option<usize> {
        self.buffer.first_chunk::<LENGTH_BYTES>().map(|length| u32::from_be_bytes(*length) as usize)
    }

    fn take(&mut self) -> Result<Option<Bytes>> {
        let Some(bytes) = self.next_length() else {
            return Ok(None);
        };
        if bytes > self.max_bytes {
            let why = format!("a message of {bytes} bytes exceeds the limit of {}", self.max_bytes);
            return Err(Error::new(ErrorKind::InvalidData, why));
        }
        if self.buffer.len() < LENGTH_BYTES + bytes {
            return Ok(None);
        }
        self.buffer.advance(LENGTH_BYTES);
        if bytes < LARGE_BYTES {
            let message = Bytes::copy_from_slice(&self.buffer[..bytes]);
            self.buffer.advance(bytes);
            return Ok(Some(message));
        }
        let message = self.buffer.split_to(bytes).freeze();
        self.buffer = BytesMut::from(&self.buffer[..]);
        Ok(Some(message))
    }
}

/// Writes a whole message, and flushes the connection.
///
/// # Errors
/// I/O errors of the connection.
pub(super) async fn write(stream: &SharedStream, message: &impl Message) -> Result<()> {
    let mut frame = Vec::new();
    put_frame(message, &mut frame);
    write_all(stream, &frame).await
}

/// Writes all of `bytes`, and flushes the connection.
///
/// # Errors
/// I/O errors of the connection.
pub(super) async fn write_all(stream: &SharedStream, mut bytes: &[u8]) -> Result<()> {
    while !bytes.is_empty() {
        write_some(stream, &mut bytes).await?;
    }
    stream.flush().await
}

/// Waits until the connection is writable, writes what it accepts, and advances `bytes` past the written part. The
/// caller may still need to `flush`. Cancel safe.
///
/// # Errors
/// I/O errors of the connection.
pub(super) async fn write_some(stream: &SharedStream, bytes: &mut impl Buf) -> Result<()> {
    consume_budget().await;
    stream.writable().await?;
    match stream.try_write(bytes.chunk()) {
        Ok(written) => bytes.advance(written),
        Err(error) if error.kind() == ErrorKind::WouldBlock => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::peer as pb;

    fn batch(urls: usize) -> pb::Hello {
        pb::Hello { from: 7, urls: vec!["http://a:1".to_owned(); urls], ..pb::Hello::default() }
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        #[test]
        fn messages_are_read_from_arbitrary_chunks(
            sizes in proptest::collection::vec(prop_oneof![0usize..200, 2700usize..2800], 0..20),
            chunks in proptest::collection::vec(1usize..60_000, 1..20),
        ) {
            let sent: Vec<_> = sizes.into_iter().map(batch).collect();
            let mut bytes = Vec::new();
            sent.iter().for_each(|message| put_frame(message, &mut bytes));
            let mut frames = FrameReader::new(1 << 20);
            let (mut left, mut received) = (&bytes[..], Vec::new());
            for chunk in chunks.iter().cycle() {
                let (chunk, rest) = left.split_at(left.len().min(*chunk));
                frames.buffer.extend_from_slice(chunk);
                while let Some(message) = frames.take().expect("no message is too long") {
                    received.push(pb::Hello::decode(message).expect("a valid message"));
                }
                left = rest;
                if left.is_empty() {
                    break;
                }
            }
            prop_assert_eq!(received, sent);
            prop_assert!(frames.buffer.is_empty());
        }

        #[test]
        fn a_large_message_keeps_no_spare_memory(urls in 6000usize..60_000, chunk in 1000usize..200_000) {
            let (mut frames, mut bytes) = (FrameReader::new(1 << 20), Vec::new());
            put_frame(&batch(urls), &mut bytes);
            while frames.buffer.len() < bytes.len() {
                frames.reserve_capacity();
                let (filled, capacity) = (frames.buffer.len(), frames.buffer.capacity());
                prop_assert!(filled < capacity && capacity <= bytes.len().min(3 * filled + READ_BYTES));
                frames.buffer.extend_from_slice(&bytes[filled..capacity.min(filled + chunk)]);
            }
            prop_assert_eq!(&frames.take().expect("not too long").expect("whole")[..], &bytes[LENGTH_BYTES..]);
        }

        /// A frame that declares a large length uses no more memory than the bytes that have arrived.
        #[test]
        fn any_bytes_are_messages_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let mut frames = FrameReader::new(50);
            frames.buffer.extend_from_slice(&bytes);
            while let Ok(Some(message)) = frames.take() {
                prop_assert!(message.len() <= 50);
            }
            prop_assert!(frames.buffer.len() <= bytes.len());
        }
    }
}
