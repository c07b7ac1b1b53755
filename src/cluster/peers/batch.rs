//! Checks the message batches that peers send. Pure.

use super::MAX_BATCH_MESSAGES;
use crate::base::ids::MemberId;
use crate::pipeline::consensus::{BadMessage, Message, from_wire};
use crate::wire::peer as pb;

/// Why a message of a batch is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DropReason {
    #[error("its sender is another member")]
    Foreign,
    #[error("its batch has too many messages")]
    TooMany,
    #[error(transparent)]
    Bad(#[from] BadMessage),
}

/// The result of checking a batch.
#[derive(Debug, Default)]
pub(super) struct CheckedBatch {
    pub messages: Vec<Message>,
    /// The number of dropped messages.
    pub refused: u64,
    /// Why the first of them was dropped.
    pub why: Option<DropReason>,
}

impl CheckedBatch {
    /// Drops invalid messages, messages in another member's name, and those beyond `MAX_BATCH_MESSAGES`.
    pub fn of(from: MemberId, batch: pb::MessageBatch) -> Self {
        let most = batch.messages.len().min(MAX_BATCH_MESSAGES);
        let mut sorted = Self { messages: Vec::with_capacity(most), ..Self::default() };
        for (number, message) in batch.messages.into_iter().enumerate() {
            match check_message(from, number, message) {
                Ok(message) => sorted.messages.push(message),
                Err(refusal) => {
                    sorted.refused += 1;
                    sorted.why.get_or_insert(refusal);
                }
            }
        }
        sorted
    }
}

fn check_message(from: MemberId, number: usize, message: pb::RaftMessage) -> Result<Message, DropReason> {
    if number >= MAX_BATCH_MESSAGES {
        return Err(DropReason::TooMany);
    }
    if message.from != from.0 {
        return Err(DropReason::Foreign);
    }
    Ok(from_wire(message)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::consensus::MessageType;

    fn heartbeat(from: u64) -> pb::RaftMessage {
        pb::RaftMessage { kind: MessageType::MsgHeartbeat as u32, from, to: 1, ..Default::default() }
    }

    fn sorted(messages: Vec<pb::RaftMessage>) -> (usize, u64, Option<DropReason>) {
        let sorted = CheckedBatch::of(MemberId(2), pb::MessageBatch { messages, sent_at: 0 });
        (sorted.messages.len(), sorted.refused, sorted.why)
    }

    #[test]
    fn the_first_error_of_a_batch_is_reported() {
        let no_kind = pb::RaftMessage { kind: 99, ..heartbeat(2) };
        assert_eq!(sorted(vec![heartbeat(2), heartbeat(2)]), (2, 0, None));
        let wrong = vec![heartbeat(2), heartbeat(3), no_kind.clone(), heartbeat(2)];
        assert_eq!(sorted(wrong), (2, 2, Some(DropReason::Foreign)));
        assert_eq!(sorted(vec![no_kind; 3]), (0, 3, Some(DropReason::Bad(BadMessage::Kind(99)))));
    }

    #[test]
    fn a_batch_has_a_message_limit() {
        let most = MAX_BATCH_MESSAGES;
        assert_eq!(sorted(vec![heartbeat(2); most]), (most, 0, None));
        assert_eq!(sorted(vec![heartbeat(2); most + 3]), (most, 3, Some(DropReason::TooMany)));
    }
}
