//! Reads and writes the frames of a websocket (RFC 6455, section 5), without ever holding a whole message.
//!
//! tungstenite's own socket assembles each message before the memory budget can see it, and keeps buffers as large as
//! the largest frame in each direction. This module therefore uses only its frame headers.

use std::io::{self, Cursor, ErrorKind};

use bytes::{Buf, Bytes, BytesMut};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::Mutex;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};

const BUFFER_BYTES: usize = 4 << 10;
const MAX_CONTROL_BYTES: u64 = 125;
/// The size of the status code with which a close frame begins.
const CLOSE_CODE_BYTES: usize = 2;

pub struct FrameReader {
    socket: ReadHalf<TokioIo<Upgraded>>,
    buffer: BytesMut,
    /// The number of payload bytes of the current frame that have not been taken yet.
    remaining: u64,
    /// Whether the current frame is the last of its message.
    is_final: bool,
    /// The current frame's masking key, rotated so that its first byte applies to the next payload byte.
    mask: [u8; 4],
}

/// The sending side of a websocket. The lock keeps the reader's pongs out of the frames of a response.
pub struct FrameWriter(Mutex<Output>);

struct Output {
    socket: WriteHalf<TokioIo<Upgraded>>,
    /// The kind of the next data frame, which depends on whether a message is unfinished.
    next: Data,
}

impl FrameReader {
    pub fn new(socket: ReadHalf<TokioIo<Upgraded>>) -> Self {
        Self {
            socket,
            buffer: BytesMut::with_capacity(BUFFER_BYTES),
            remaining: 0,
            is_final: false,
            mask: [0; 4],
        }
    }

    /// Returns the next bytes of the client's messages, or `None` once it has closed the websocket. Message boundaries
    /// are not reported, because a JSON object shows where it ends. Responds to control frames on `writer`.
    ///
    /// # Errors
    /// If the connection breaks, or a frame is invalid.
    pub async fn next_chunk(&mut self, writer: &FrameWriter) -> io::Result<Option<Bytes>> {
        while self.remaining == 0 {
            let OpCode::Control(control) = self.begin_frame().await? else { continue };
            while (self.buffer.len() as u64) < self.remaining {
                self.fill().await?;
            }
            let payload = self.take_payload();
            match control {
                Control::Ping => {
                    writer.0.lock().await.send(OpCode::Control(Control::Pong), &payload, true).await?
                }
                Control::Close => {
                    writer.close(payload.get(..CLOSE_CODE_BYTES).unwrap_or_default()).await?;
                    return Ok(None);
                }
                Control::Pong | Control::Reserved(_) => {}
            }
        }
        if self.buffer.is_empty() {
            self.fill().await?;
        }
        Ok(Some(self.take_payload()))
    }

    /// Returns how many bytes of the current message follow the latest chunk, or `None` if more frames may follow.
    pub fn remaining_in_message(&self) -> Option<u64> {
        self.is_final.then_some(self.remaining)
    }

    async fn begin_frame(&mut self) -> io::Result<OpCode> {
        loop {
            let mut cursor = Cursor::new(&self.buffer[..]);
            let Some((header, length)) = FrameHeader::parse(&mut cursor).map_err(io::Error::other)? else {
                self.fill().await?;
                continue;
            };
            let header_bytes = cursor.position() as usize;
            self.buffer.advance(header_bytes);
            let has_extension = header.rsv1 || header.rsv2 || header.rsv3;
            let is_data = matches!(header.opcode, OpCode::Data(_));
            let is_valid = !has_extension && (is_data || header.is_final && length <= MAX_CONTROL_BYTES);
            let mask = header.mask.filter(|_| is_valid);
            self.mask =
                mask.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "invalid websocket frame"))?;
            (self.remaining, self.is_final) = (length, header.is_final);
            return Ok(header.opcode);
        }
    }

    /// Removes the buffered bytes of the current frame's payload, and returns them unmasked.
    fn take_payload(&mut self) -> Bytes {
        let length = self.remaining.min(self.buffer.len() as u64) as usize;
        let mut payload = self.buffer[..length].to_vec();
        for (index, byte) in payload.iter_mut().enumerate() {
            *byte ^= self.mask[index % 4];
        }
        self.mask.rotate_left(length % 4);
        self.buffer.advance(length);
        self.remaining -= length as u64;
        payload.into()
    }

    async fn fill(&mut self) -> io::Result<()> {
        self.buffer.reserve(BUFFER_BYTES - self.buffer.len());
        match self.socket.read_buf(&mut self.buffer).await? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

impl FrameWriter {
    pub fn new(socket: WriteHalf<TokioIo<Upgraded>>) -> Self {
        Self(Mutex::new(Output { socket, next: Data::Text }))
    }

    /// Sends one frame of a text message.
    pub async fn send_text(&self, text: &[u8], is_last: bool) -> io::Result<()> {
        let mut output = self.0.lock().await;
        let kind = std::mem::replace(&mut output.next, if is_last { Data::Text } else { Data::Continue });
        output.send(OpCode::Data(kind), text, is_last).await
    }

    /// Sends a close frame with a status `code`, which may be empty.
    pub async fn close(&self, code: &[u8]) -> io::Result<()> {
        self.0.lock().await.send(OpCode::Control(Control::Close), code, true).await
    }
}

impl Output {
    async fn send(&mut self, opcode: OpCode, payload: &[u8], is_final: bool) -> io::Result<()> {
        let (header, mut head) = (FrameHeader { is_final, opcode, ..FrameHeader::default() }, Vec::new());
        header.format(payload.len() as u64, &mut head).map_err(io::Error::other)?;
        self.socket.write_all(&head).await?;
        self.socket.write_all(payload).await
    }
}
