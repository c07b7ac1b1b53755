//! Makes the server accept HTTP/2 requests whose `:authority` is not valid in a URI. etcd serves such requests, but h2
//! resets their streams and has no option to allow them.
//!
//! A client sends the same authority with every request, so only a connection's first request is checked. If its
//! authority is valid or missing, the server reads all further bytes directly from the connection. Otherwise,
//! `:authority` is removed from every request. HTTP/2 does not require it, and gRPC calls do not use it.
//!
//! An invalid authority that follows a valid one is not handled. A proxy may send that sequence if several clients
//! share its connection.

use std::io;

use tokio::io::ReadBuf;

use super::header_block::AuthorityRemover;

pub(super) const FRAME_HEADER_BYTES: usize = 9;
const PRIORITY_BYTES: usize = 5;
pub(super) const HEADERS: u8 = 1;
pub(super) const CONTINUATION: u8 = 9;
pub(super) const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;
/// The maximum number of frames and bytes in one HTTP/2 header block. h2 accepts less than this with the header and
/// frame size limits that `connection.rs` configures.
const MAX_BLOCK_FRAMES: usize = 16;
pub(super) const MAX_BLOCK_BYTES: usize = 512 << 10;
/// The buffer capacity that an idle connection may retain.
const MAX_KEPT_BYTES: usize = 8 << 10;
/// A byte count without a limit. Used as the offset up to which the HTTP/2 server may read, it lets all further bytes
/// pass without a check of their `:authority`.
const UNLIMITED: usize = usize::MAX;

/// Buffers the bytes between an HTTP/2 client and the server, and removes `:authority` fields if the first one is
/// invalid.
pub struct AuthorityFilter {
    bytes: Vec<u8>,
    /// The number of buffered client bytes that the HTTP/2 server has already read.
    read: usize,
    /// The offset in the buffer of client bytes up to which the HTTP/2 server may read. It exceeds the buffer's length
    /// while a frame that needs no `:authority` check has only partly arrived.
    checked: usize,
    /// Whether the connection's first request had an authority that h2 would reject.
    has_invalid_authority: bool,
    remover: AuthorityRemover,
}

impl AuthorityFilter {
    /// Creates a filter that replays `bytes`, and changes nothing on the connection.
    pub fn unchecked(bytes: Vec<u8>) -> Self {
        Self { checked: UNLIMITED, ..Self::http2(bytes) }
    }

    /// Creates a filter for an HTTP/2 connection whose preface has already been read.
    pub fn http2(preface: Vec<u8>) -> Self {
        let checked = preface.len();
        Self {
            bytes: preface,
            read: 0,
            checked,
            has_invalid_authority: false,
            remover: AuthorityRemover::default(),
        }
    }

    /// Checks whether the `:authority` filter is no longer needed: the server has read all buffered bytes, and may read
    /// all further bytes directly from the connection.
    pub fn is_finished(&self) -> bool {
        self.checked == UNLIMITED && self.read == self.bytes.len()
    }

    /// Copies buffered client bytes that need no further `:authority` check into `buffer`. Returns whether there were
    /// any.
    pub fn read(&mut self, buffer: &mut ReadBuf<'_>) -> bool {
        let ready = &self.bytes[self.read..self.checked.min(self.bytes.len())];
        let length = ready.len().min(buffer.remaining());
        buffer.put_slice(&ready[..length]);
        self.read += length;
        length > 0
    }

    /// Adds bytes received from the client. Call this only once `read` has nothing more to return. An empty slice means
    /// that the client has closed the connection.
    ///
    /// # Errors
    /// If a header block is too long.
    pub fn add(&mut self, sent: &[u8]) -> io::Result<()> {
        if self.read > 0 {
            self.bytes.drain(..self.read);
            self.bytes.shrink_to(MAX_KEPT_BYTES);
            self.checked -= self.read;
            self.read = 0;
        }
        if sent.is_empty() {
            self.checked = UNLIMITED;
            return Ok(());
        }
        self.bytes.extend_from_slice(sent);
        while let Some(head) = self.bytes.get(self.checked..).and_then(FrameHeader::read) {
            if head.kind != HEADERS {
                self.checked += FRAME_HEADER_BYTES + head.length;
                continue;
            }
            match block_length(&self.bytes[self.checked..]) {
                Some(length) if length <= MAX_BLOCK_BYTES => self.check_block(length),
                // Pass the oversized header block through, and let h2 reject it.
                Some(_) if !self.has_invalid_authority => self.checked = UNLIMITED,
                Some(_) => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "header block is too long"));
                }
                None => break,
            }
        }
        Ok(())
    }

    fn check_block(&mut self, length: usize) {
        let end = self.checked + length;
        let Some((frames, has_invalid_authority)) =
            without_authority(&self.bytes[self.checked..end], &mut self.remover)
        else {
            // Pass the malformed header block through. h2 will close the connection.
            self.checked = end;
            return;
        };
        self.has_invalid_authority |= has_invalid_authority;
        if self.has_invalid_authority {
            let length = frames.len();
            self.bytes.splice(self.checked..end, frames);
            self.checked += length;
        } else {
            self.checked = UNLIMITED;
        }
    }
}

/// Returns the total length of the frames in the header block at the start of `bytes`, or `None` until all of them have
/// arrived. If the block is too long, the result exceeds `MAX_BLOCK_BYTES`.
fn block_length(bytes: &[u8]) -> Option<usize> {
    let mut length = 0;
    for _ in 0..MAX_BLOCK_FRAMES {
        let head = FrameHeader::read(&bytes[length..])?;
        if length > 0 && head.kind != CONTINUATION {
            // Another frame interrupts the header block. That is a protocol error, for which h2 will close the
            // connection.
            return Some(length);
        }
        length += FRAME_HEADER_BYTES + head.length;
        if length > MAX_BLOCK_BYTES {
            return Some(length);
        }
        if length > bytes.len() {
            return None;
        }
        if head.flags & END_HEADERS != 0 {
            return Some(length);
        }
    }
    Some(UNLIMITED)
}

/// Rewrites the frames of a header block without `:authority`, and returns them with whether h2 would have rejected the
/// authority. Returns `None` if the frames are malformed.
fn without_authority(frames: &[u8], remover: &mut AuthorityRemover) -> Option<(Vec<u8>, bool)> {
    let mut written = Vec::with_capacity(frames.len());
    let frames = Frame::split(frames)?;
    let block: Vec<u8> = frames.iter().flat_map(|frame| frame.fragment).copied().collect();
    let (block, authority) = remover.remove(&block)?;
    // Keep the header block's number of frames, and make no frame longer, because h2 limits both.
    let mut rest = block.as_slice();
    for frame in frames {
        let (fragment, tail) = rest.split_at(frame.fragment.len().min(rest.len()));
        frame.write(fragment, &mut written);
        rest = tail;
    }
    Some((written, authority.is_some_and(|authority| !authority.is_valid_authority())))
}

/// The 9-byte header of an HTTP/2 frame.
pub(super) struct FrameHeader {
    pub length: usize,
    pub kind: u8,
    pub flags: u8,
    stream: [u8; 4],
}

impl FrameHeader {
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let [high, middle, low, kind, flags, stream @ ..] = *bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Some(Self { length, kind, flags, stream })
    }
}

/// A HEADERS or CONTINUATION frame, which carries one fragment of a header block.
struct Frame<'a> {
    head: FrameHeader,
    /// The stream priority that the client has sent.
    priority: &'a [u8],
    fragment: &'a [u8],
}

impl<'a> Frame<'a> {
    fn split(mut frames: &'a [u8]) -> Option<Vec<Self>> {
        let mut split = Vec::with_capacity(1);
        while let Some(head) = FrameHeader::read(frames) {
            let (payload, tail) = frames[FRAME_HEADER_BYTES..].split_at(head.length);
            split.push(Self::read(head, payload)?);
            frames = tail;
        }
        Some(split)
    }

    fn read(head: FrameHeader, mut payload: &'a [u8]) -> Option<Self> {
        let has = |flag| head.kind == HEADERS && head.flags & flag != 0;
        let mut padding = 0;
        if has(PADDED) {
            (padding, payload) = payload.split_first().map(|(length, rest)| (usize::from(*length), rest))?;
        }
        let (priority, rest) = payload.split_at_checked(if has(PRIORITY) { PRIORITY_BYTES } else { 0 })?;
        let fragment = rest.get(..rest.len().checked_sub(padding)?)?;
        Some(Self { head, priority, fragment })
    }

    /// Writes the frame with `fragment` in place of its original fragment, and without padding.
    fn write(&self, fragment: &[u8], into: &mut Vec<u8>) {
        let length = (self.priority.len() + fragment.len()) as u32;
        into.extend_from_slice(&length.to_be_bytes()[1..]);
        into.extend_from_slice(&[self.head.kind, self.head.flags & !PADDED]);
        into.extend_from_slice(&self.head.stream);
        into.extend_from_slice(self.priority);
        into.extend_from_slice(fragment);
    }
}

#[cfg(test)]
mod tests;
