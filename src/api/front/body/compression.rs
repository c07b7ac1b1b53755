//! gzip compression for gRPC messages. Requests are decompressed before a service reads them, and its responses are
//! compressed afterwards. Services never see compressed data, and uncompressed calls have no overhead.

use std::io::{ErrorKind, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use http::{HeaderValue, Response};
use http_body::{Body, Frame};
use tokio::task::{JoinHandle, spawn_blocking};
use tonic::Status;

use super::{RequestSource, ResponseBody, too_large};
use crate::wire::PREFIX_BYTES;

/// The header that specifies how a call's messages are compressed.
pub const ENCODING: &str = "grpc-encoding";
/// Messages above this size are sent uncompressed, because compression needs the whole message in memory.
const MAX_COMPRESSED_BYTES: usize = 4 << 20;
/// Messages that together exceed this size are compressed on a blocking thread instead of the connection's thread.
const MAX_INLINE_BYTES: usize = 32 << 10;
const COMPRESSED: u8 = 1;
/// The first bytes of gzip data, and the size of its header.
const MAGIC: [u8; 3] = [0x1f, 0x8b, 8];
const HEADER_BYTES: usize = 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Compresses `text`, and appends the result to `output`.
pub fn gzip(text: &[u8], output: Vec<u8>) -> Vec<u8> {
    let mut encoder = GzEncoder::new(output, Compression::fast());
    encoder.write_all(text).and_then(|()| encoder.finish()).expect("writing to memory cannot fail")
}

/// Splits a body that arrives in chunks of any size into messages.
#[derive(Default)]
struct Messages(BytesMut);

impl Messages {
    /// Returns the compression flag and the length of the next message, once its prefix has arrived.
    fn next(&self) -> Option<(u8, usize)> {
        let [flag, length @ ..] = *self.0.first_chunk::<PREFIX_BYTES>()?;
        Some((flag, u32::from_be_bytes(length) as usize))
    }

    /// Removes the next message if it is complete, and returns it with its compression flag.
    fn take(&mut self) -> Option<(u8, Bytes)> {
        let (flag, length) = self.next()?;
        if self.0.len() < PREFIX_BYTES + length {
            return None;
        }
        self.0.advance(PREFIX_BYTES);
        Some((flag, self.0.split_to(length).freeze()))
    }
}

/// A request body that decompresses each gRPC message, and yields it as a separate frame.
pub struct Decompressed {
    inner: RequestSource,
    messages: Messages,
    max_message_bytes: usize,
}

impl Decompressed {
    pub fn new(inner: RequestSource, max_message_bytes: usize) -> Self {
        Self { inner, messages: Messages::default(), max_message_bytes }
    }

    /// Returns the length of the message that is being received, or 0 between messages.
    pub(super) fn expected_bytes(&self) -> usize {
        self.messages.next().map_or(0, |(_, length)| length)
    }

    pub(super) fn source(&mut self) -> &mut RequestSource {
        &mut self.inner
    }

    pub fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        loop {
            if let Some((_, length)) = self.messages.next()
                && length > self.max_message_bytes
            {
                return Poll::Ready(Some(Err(too_large(length, self.max_message_bytes).into())));
            }
            if let Some((flag, message)) = self.messages.take() {
                let plain = match flag {
                    COMPRESSED => decompress(&message, self.max_message_bytes),
                    flag => Ok(framed(flag, &message)),
                };
                return Poll::Ready(Some(plain.map(Frame::data).map_err(Into::into)));
            }
            if self.messages.0.is_empty() {
                // Free the buffer, because a stream would otherwise keep the memory of its largest request.
                self.messages = Messages::default();
            }
            match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.messages.0.extend_from_slice(&data),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                // If the body ends within a message, pass on the partial message, so that the service reports the
                // error.
                None if self.messages.0.is_empty() => return Poll::Ready(None),
                None => return Poll::Ready(Some(Ok(Frame::data(self.messages.0.split().freeze())))),
            }
        }
    }

    pub fn is_end_stream(&self) -> bool {
        self.messages.0.is_empty() && self.inner.is_end_stream()
    }
}

fn framed(flag: u8, message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("length was read from four bytes");
    [&[flag], &length.to_be_bytes()[..], message].concat().into()
}

/// Decompresses a message, and adds the gRPC length prefix. Stops with an error once the output exceeds
/// `max_message_bytes`. The errors match those of grpc-go.
pub fn decompress(bytes: &[u8], max_message_bytes: usize) -> Result<Bytes, Status> {
    let header = match bytes.first_chunk::<HEADER_BYTES>() {
        None if bytes.is_empty() => Err("EOF"),
        None => Err("unexpected EOF"),
        Some(header) if header.starts_with(&MAGIC) => Ok(()),
        Some(_) => Err("gzip: invalid header"),
    };
    header.map_err(|reason| Status::internal(format!("grpc: failed to decompress the message: {reason}")))?;
    let mut message = vec![0; PREFIX_BYTES];
    let limit = max_message_bytes as u64 + 1;
    MultiGzDecoder::new(bytes).take(limit).read_to_end(&mut message).map_err(|error| {
        let reason = match error.kind() {
            ErrorKind::UnexpectedEof => "unexpected EOF",
            // flate2 identifies a checksum mismatch only in the error's text.
            _ if error.to_string().contains("checksum") => "gzip: invalid checksum",
            _ => "flate: corrupt input",
        };
        Status::internal(format!("grpc: failed to read decompressed data: {reason}"))
    })?;
    let length = message.len() - PREFIX_BYTES;
    if length > max_message_bytes {
        let text = format!("grpc: received message after decompression larger than max {max_message_bytes}");
        return Err(Status::resource_exhausted(text));
    }
    let too_long =
        |_| Status::resource_exhausted("grpc: received message larger than 4 GiB after decompression");
    let length = u32::try_from(length).map_err(too_long)?;
    message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(message.into())
}

/// A response body that compresses each gRPC message.
pub struct Compressed {
    inner: ResponseBody,
    messages: Messages,
    /// Remaining bytes of a message that is sent uncompressed.
    plain_bytes: usize,
    compressing: Option<JoinHandle<Bytes>>,
}

impl Compressed {
    /// Wraps a response so that its messages are compressed. A response with a status in its headers has no messages,
    /// and is returned unchanged.
    pub fn wrap(response: Response<ResponseBody>) -> Response<ResponseBody> {
        if response.headers().contains_key(Status::GRPC_STATUS) {
            return response;
        }
        let mut response = response.map(|inner| {
            let messages = Messages::default();
            ResponseBody::Compressed(Box::new(Self { inner, messages, plain_bytes: 0, compressing: None }))
        });
        response.headers_mut().insert(ENCODING, HeaderValue::from_static("gzip"));
        response
    }

    pub fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        loop {
            if let Some(compressing) = &mut self.compressing {
                let compressed = ready!(Pin::new(compressing).poll(context));
                self.compressing = None;
                return Poll::Ready(Some(compressed.map(Frame::data).map_err(Into::into)));
            }
            if let Some(plain) = self.take_plain() {
                return Poll::Ready(Some(Ok(Frame::data(plain))));
            }
            let complete = self.take_compressible();
            if complete.iter().map(Bytes::len).sum::<usize>() > MAX_INLINE_BYTES {
                self.compressing = Some(spawn_blocking(move || compress(&complete)));
                continue;
            }
            if !complete.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(compress(&complete)))));
            }
            if self.messages.0.is_empty() {
                // Free the buffer. A watch may last for months, and would otherwise keep the memory of its largest
                // response.
                self.messages = Messages::default();
            }
            match ready!(Pin::new(&mut self.inner).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.messages.0.extend_from_slice(&data),
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }
    }

    pub fn is_end_stream(&self) -> bool {
        self.messages.0.is_empty() && self.compressing.is_none() && self.inner.is_end_stream()
    }

    /// Takes the buffered bytes of a message that is too large to compress.
    fn take_plain(&mut self) -> Option<Bytes> {
        if self.plain_bytes == 0 {
            let (_, length) = self.messages.next().filter(|(_, length)| *length > MAX_COMPRESSED_BYTES)?;
            self.plain_bytes = PREFIX_BYTES + length;
        }
        let plain = self.messages.0.split_to(self.plain_bytes.min(self.messages.0.len())).freeze();
        self.plain_bytes -= plain.len();
        (!plain.is_empty()).then_some(plain)
    }

    /// Takes the complete messages at the front of the buffer that are small enough to compress.
    fn take_compressible(&mut self) -> Vec<Bytes> {
        let mut complete = Vec::new();
        while self.plain_bytes == 0
            && self.messages.next().is_some_and(|(_, length)| length <= MAX_COMPRESSED_BYTES)
            && let Some((_, message)) = self.messages.take()
        {
            complete.push(message);
        }
        complete
    }
}

fn compress(messages: &[Bytes]) -> Bytes {
    let mut out = Vec::new();
    for message in messages {
        let start = out.len();
        out.extend_from_slice(&[COMPRESSED, 0, 0, 0, 0]);
        out = gzip(message, out);
        let length = u32::try_from(out.len() - start - PREFIX_BYTES).expect("message is short");
        out[start + 1..start + PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    }
    out.into()
}
