//! The frames of members without a cluster around them, for `tests/fuzz`.

use std::io;

use super::MAX_MESSAGE_BYTES;
use super::batch::CheckedBatch;
use super::frames::{FrameReader, put_frame};
use crate::base::ids::MemberId;
use crate::net::SharedStream;
use crate::pipeline::consensus::Message;
use crate::wire::peer as pb;

/// The bytes that a member sends after the preface.
pub fn encode(hello: &pb::Hello, batches: &[pb::MessageBatch]) -> Vec<u8> {
    let mut frames = Vec::new();
    put_frame(hello, &mut frames);
    batches.iter().for_each(|batch| put_frame(batch, &mut frames));
    frames
}

/// Reads these bytes, and returns the messages that raft would get.
///
/// # Errors
/// Those of `FrameReader::next`.
pub async fn receive(stream: SharedStream) -> io::Result<Vec<Message>> {
    let (mut frames, mut messages) = (FrameReader::new(MAX_MESSAGE_BYTES), Vec::new());
    let hello: pb::Hello = frames.next(&stream).await?.unwrap_or_default();
    while let Some(batch) = frames.next(&stream).await? {
        messages.extend(CheckedBatch::of(MemberId(hello.from), batch).messages);
    }
    Ok(messages)
}

/// Reads the input as the streams of a member that runs etcd. Returns whether it has a valid message.
pub fn etcd_streams(input: &[u8]) -> bool {
    super::etcd::fuzz(input)
}
