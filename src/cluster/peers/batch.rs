//! Validates the message batches that peers send. Does no I/O.

use super::MAX_BATCH_MESSAGES;
use crate::base::ids::MemberId;
use crate::pipeline::consensus::{BadMessage, Message, from_wire};
use crate::wire::peer as pb;

/// Why a message of a batch is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DropReason {
    #[error("its sender is another member")]
    WrongSender,
    #[error("its batch has too many messages")]
    TooMany,
    #[error(transparent)]
    Bad(#[from] BadMessage),
}

/// The result of checking a batch of raft messages from a peer.
#[derive(Debug, Default)]
pub(super) struct CheckedBatch {
    pub messages: Vec<Message>,
    /// The number of dropped messages.
    pub refused: u64,
    /// Why the first dropped message was dropped.
    pub why: Option<DropReason>,
}

impl CheckedBatch {
    /// Validates a batch from member `from`. Drops invalid messages, messages that claim a different sender, and all
    /// messages beyond `MAX_BATCH_MESSAGES`.
    pub fn of(from: MemberId, batch: pb::MessageBatch) -> Self {
        let limit = batch.messages.len().min(MAX_BATCH_MESSAGES);
        let mut checked = Self { messages: Vec::with_capacity(limit), ..Self::default() };
        for (position, message) in batch.messages.into_iter().enumerate() {
            match check_message(from, position, message) {
                Ok(message) => checked.messages.push(message),
                Err(reason) => {
                    checked.refused += 1;
                    checked.why.get_or_insert(reason);
                }
            }
        }
        checked
    }
}

fn check_message(from: MemberId, position: usize, message: pb::RaftMessage) -> Result<Message, DropReason> {
    if position >= MAX_BATCH_MESSAGES {
        return Err(DropReason::TooMany);
    }
    if message.from != from.0 {
        return Err(DropReason::WrongSender);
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

    fn check(messages: Vec<pb::RaftMessage>) -> (usize, u64, Option<DropReason>) {
        let checked = CheckedBatch::of(MemberId(2), pb::MessageBatch { messages, sent_at: 0 });
        (checked.messages.len(), checked.refused, checked.why)
    }

    #[test]
    fn the_first_error_of_a_batch_is_reported() {
        let no_kind = pb::RaftMessage { kind: 99, ..heartbeat(2) };
        assert_eq!(check(vec![heartbeat(2), heartbeat(2)]), (2, 0, None));
        let wrong = vec![heartbeat(2), heartbeat(3), no_kind.clone(), heartbeat(2)];
        assert_eq!(check(wrong), (2, 2, Some(DropReason::WrongSender)));
        assert_eq!(check(vec![no_kind; 3]), (0, 3, Some(DropReason::Bad(BadMessage::Kind(99)))));
    }

    #[test]
    fn a_batch_has_a_message_limit() {
        let limit = MAX_BATCH_MESSAGES;
        assert_eq!(check(vec![heartbeat(2); limit]), (limit, 0, None));
        assert_eq!(check(vec![heartbeat(2); limit + 3]), (limit, 3, Some(DropReason::TooMany)));
    }
}
