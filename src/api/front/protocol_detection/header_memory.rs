//! Charges an HTTP/2 connection's large header blocks to the memory budget. They are buffered until they are complete,
//! and no call exists yet that could be charged for them.

use std::io;

use super::authority::{
    CONTINUATION, END_HEADERS, FRAME_HEADER_BYTES, FrameHeader, HEADERS, MAX_BLOCK_BYTES,
};
use crate::base::budget::{Account, ClientTransfer, Lane, Permit};

/// The size of a header block that the fixed memory of a connection covers.
const FREE_BYTES: usize = 8 << 10;
/// A header block is in memory as received and as decoded.
const COPIES: usize = 2;

/// Follows the frame boundaries in the bytes that a client sends after its preface.
pub struct HeaderMemory {
    account: Account,
    /// Covers the largest header block so far, because h2's decoder keeps a buffer of that size.
    permit: Permit,
    /// Set while a large header block is unfinished, so that a client that stalls within it can be disconnected.
    transfer: Option<ClientTransfer>,
    head: [u8; FRAME_HEADER_BYTES],
    head_bytes: usize,
    /// The number of payload bytes of the current frame that have yet to arrive.
    remaining: usize,
    /// The size of the current header block so far, or 0 once its last frame has begun.
    block_bytes: usize,
}

impl HeaderMemory {
    pub fn new(account: &Account) -> Self {
        Self {
            account: account.clone(),
            permit: account.permit(Lane::Calls),
            transfer: None,
            head: [0; FRAME_HEADER_BYTES],
            head_bytes: 0,
            remaining: 0,
            block_bytes: 0,
        }
    }

    /// Scans the next bytes from the client.
    ///
    /// # Errors
    /// If the memory for a header block is not available. HTTP/2 cannot skip a block, so the connection must close.
    pub fn scan(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            let skipped = self.remaining.min(bytes.len());
            self.remaining -= skipped;
            bytes = &bytes[skipped..];
            if self.remaining == 0 && self.block_bytes == 0 {
                self.transfer = None;
            }
            if bytes.is_empty() {
                return Ok(());
            }
            let (part, rest) = bytes.split_at(bytes.len().min(FRAME_HEADER_BYTES - self.head_bytes));
            self.head[self.head_bytes..][..part.len()].copy_from_slice(part);
            self.head_bytes += part.len();
            bytes = rest;
            if let Some(head) = FrameHeader::read(&self.head[..self.head_bytes]) {
                (self.head_bytes, self.remaining) = (0, head.length);
                if matches!(head.kind, HEADERS | CONTINUATION) {
                    self.add_to_block(&head)?;
                }
            }
        }
    }

    fn add_to_block(&mut self, head: &FrameHeader) -> io::Result<()> {
        let bytes = (self.block_bytes + head.length).min(MAX_BLOCK_BYTES);
        self.block_bytes = if head.flags & END_HEADERS == 0 { bytes } else { 0 };
        if bytes > FREE_BYTES {
            self.permit.grow_now(COPIES * bytes).map_err(io::Error::other)?;
            self.transfer = Some(self.account.start_transfer(Lane::Calls));
        }
        Ok(())
    }
}
