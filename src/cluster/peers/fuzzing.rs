//! Entry points for `tests/fuzz`, which encode and decode peer frames without a running cluster.

use std::io;

use super::MAX_MESSAGE_BYTES;
use super::batch::CheckedBatch;
use super::frames::{FrameReader, put_frame};
use crate::base::ids::MemberId;
use crate::net::SharedStream;
use crate::pipeline::consensus::Message;
use crate::wire::peer as pb;

/// Encodes a hello (the handshake message) and message batches, as a member sends them on a new connection after
/// `PREFACE`.
pub fn encode(hello: &pb::Hello, batches: &[pb::MessageBatch]) -> Vec<u8> {
    let mut frames = Vec::new();
    put_frame(hello, &mut frames);
    batches.iter().for_each(|batch| put_frame(batch, &mut frames));
    frames
}

/// Reads a hello and message batches from `stream`, and returns the messages that raft would receive.
///
/// # Errors
/// The errors of `FrameReader::next`.
pub async fn receive(stream: SharedStream) -> io::Result<Vec<Message>> {
    let (mut frames, mut messages) = (FrameReader::new(MAX_MESSAGE_BYTES), Vec::new());
    let hello: pb::Hello = frames.next(&stream).await?.unwrap_or_default();
    while let Some(batch) = frames.next(&stream).await? {
        messages.extend(CheckedBatch::of(MemberId(hello.from), batch).messages);
    }
    Ok(messages)
}

/// Decodes `input` as the raft streams of an etcd member. Returns whether it contains a valid message.
pub fn etcd_streams(input: &[u8]) -> bool {
    super::etcd::fuzz(input)
}
