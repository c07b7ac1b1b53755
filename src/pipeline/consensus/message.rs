//! Converts raft messages to and from their `wire::peer` form. Rejects messages that no peer may send, and messages
//! that would make raft panic.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::node::MAX_MESSAGE_BYTES;
use super::read_index::RoundContext;
use crate::wire::peer as pb;

/// The largest index or term in a message. Larger ones could overflow when they are incremented.
const MAX_NUMBER: u64 = i64::MAX as u64;
const NORMAL: u32 = 0;
const CHANGE: u32 = 2;

/// Why a message from a peer is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadMessage {
    #[error("unknown kind {0}")]
    Kind(u32),
    #[error("a number is too large")]
    Number,
    #[error("its entries are invalid")]
    Entries,
    #[error("wrong number of entries for its kind")]
    EntryCount,
    #[error("invalid context of a ReadIndex round")]
    Round,
}

/// Merges consecutive appends to the same member, up to `MAX_MESSAGE_BYTES`. Raft creates one append per proposal and
/// one per new commit index, and each would need a separate response. Raft's `batch_append` option also merges them,
/// but has no size limit.
pub(super) fn join_appends(messages: Vec<Message>) -> Vec<Message> {
    let mut joined: Vec<Message> = Vec::with_capacity(messages.len());
    for mut message in messages {
        match joined.iter_mut().rfind(|previous| previous.to == message.to) {
            Some(previous) if continues(previous, &message) => {
                previous.commit = message.commit;
                previous.mut_entries().extend(message.take_entries());
            }
            _ => joined.push(message),
        }
    }
    joined
}

/// Checks whether `message` is an append that directly continues the append `previous`, and whether both fit in one
/// message.
fn continues(previous: &Message, message: &Message) -> bool {
    let is_append = |message: &Message| message.get_msg_type() == MessageType::MsgAppend;
    let bytes = |message: &Message| message.entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
    let end =
        previous.entries.last().map_or((previous.index, previous.log_term), |last| (last.index, last.term));
    is_append(previous)
        && is_append(message)
        && previous.term == message.term
        && end == (message.index, message.log_term)
        && message.commit >= previous.commit
        && bytes(previous) + bytes(message) <= MAX_MESSAGE_BYTES
}

/// Checks whether the message proves that its sender voted in the message's term, for itself or for the recipient.
pub(crate) fn is_vote(message: &Message) -> bool {
    let kind = message.get_msg_type();
    kind == MessageType::MsgRequestVote || (kind == MessageType::MsgRequestVoteResponse && !message.reject)
}

/// Converts a message for the wire.
pub fn to_wire(mut message: Message) -> pb::RaftMessage {
    let entries = message.take_entries().into_iter().map(entry_to_wire).collect();
    pb::RaftMessage {
        kind: message.get_msg_type() as u32,
        to: message.to,
        from: message.from,
        term: message.term,
        log_term: message.log_term,
        index: message.index,
        entries,
        commit: message.commit,
        commit_term: message.commit_term,
        reject: message.reject,
        reject_hint: message.reject_hint,
        context: message.take_context(),
        request_snapshot: message.request_snapshot,
    }
}

/// Checks a received message and converts it.
///
/// # Errors
/// See `BadMessage`.
pub fn from_wire(from: pb::RaftMessage) -> Result<Message, BadMessage> {
    let kind = kind_of(from.kind)?;
    let numbers = [
        from.term,
        from.log_term,
        from.index,
        from.commit,
        from.commit_term,
        from.reject_hint,
        from.request_snapshot,
    ];
    if numbers.iter().any(|number| *number > MAX_NUMBER) {
        return Err(BadMessage::Number);
    }
    check_entries(kind, &from)?;
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.to = from.to;
    message.from = from.from;
    message.term = from.term;
    message.log_term = from.log_term;
    message.index = from.index;
    message.commit = from.commit;
    message.commit_term = from.commit_term;
    message.reject = from.reject;
    message.reject_hint = from.reject_hint;
    message.context = from.context;
    message.request_snapshot = from.request_snapshot;
    let entries: Vec<Entry> = from.entries.into_iter().map(entry_from_wire).collect();
    message.set_entries(entries.into());
    Ok(message)
}

/// Decodes a message type, accepting only those that peers exchange. Snapshots use a separate stream, and raft's other
/// types are local to a member.
fn kind_of(number: u32) -> Result<MessageType, BadMessage> {
    use MessageType as Type;
    const KINDS: [Type; 12] = [
        Type::MsgPropose,
        Type::MsgAppend,
        Type::MsgAppendResponse,
        Type::MsgRequestVote,
        Type::MsgRequestVoteResponse,
        Type::MsgHeartbeat,
        Type::MsgHeartbeatResponse,
        Type::MsgTimeoutNow,
        Type::MsgReadIndex,
        Type::MsgReadIndexResp,
        Type::MsgRequestPreVote,
        Type::MsgRequestPreVoteResponse,
    ];
    KINDS.into_iter().find(|kind| *kind as u32 == number).ok_or(BadMessage::Kind(number))
}

fn check_entries(kind: MessageType, from: &pb::RaftMessage) -> Result<(), BadMessage> {
    let entries = &from.entries;
    if entries.iter().any(|entry| entry.kind != NORMAL && entry.kind != CHANGE) {
        return Err(BadMessage::Entries);
    }
    match kind {
        MessageType::MsgAppend => {
            let (mut index, mut term) = (from.index, from.log_term);
            for entry in entries {
                if entry.index != index + 1
                    || entry.term < term
                    || entry.index > MAX_NUMBER
                    || entry.term > from.term
                {
                    return Err(BadMessage::Entries);
                }
                (index, term) = (entry.index, entry.term);
            }
            Ok(())
        }
        // Only the leader proposes membership changes.
        MessageType::MsgPropose if entries.iter().any(|entry| entry.kind != NORMAL) => {
            Err(BadMessage::Entries)
        }
        MessageType::MsgPropose if entries.is_empty() => Err(BadMessage::EntryCount),
        MessageType::MsgPropose => Ok(()),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => match &entries[..] {
            [request] if request.data.len() == size_of::<RoundContext>() => Ok(()),
            [_] => Err(BadMessage::Round),
            _ => Err(BadMessage::EntryCount),
        },
        _ if entries.is_empty() => Ok(()),
        _ => Err(BadMessage::EntryCount),
    }
}

fn entry_to_wire(mut entry: Entry) -> pb::RaftEntry {
    let (kind, data) = match entry.entry_type {
        EntryType::EntryNormal => (NORMAL, entry.take_data()),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => (CHANGE, entry.take_context()),
    };
    pb::RaftEntry { kind, term: entry.term, index: entry.index, data }
}

fn entry_from_wire(from: pb::RaftEntry) -> Entry {
    let mut entry = Entry { term: from.term, index: from.index, ..Entry::default() };
    set_data(&mut entry, from.kind == CHANGE, from.data);
    entry
}

/// Sets an entry's payload. A membership change keeps its command batch in `context`, because raft parses `data` when
/// the change is proposed.
pub(super) fn set_data(entry: &mut Entry, is_change: bool, data: Bytes) {
    if is_change {
        entry.entry_type = EntryType::EntryConfChangeV2;
        entry.context = data;
    } else {
        entry.data = data;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append() -> pb::RaftMessage {
        let entry = |index, kind| pb::RaftEntry { kind, term: 3, index, data: Bytes::from_static(b"data") };
        pb::RaftMessage {
            kind: MessageType::MsgAppend as u32,
            to: 1,
            from: 2,
            term: 4,
            log_term: 2,
            index: 6,
            entries: vec![entry(7, NORMAL), entry(8, CHANGE)],
            commit: 5,
            ..Default::default()
        }
    }

    #[test]
    fn a_message_arrives_as_it_was_sent() {
        let sent = append();
        let message = from_wire(sent.clone()).expect("valid message");
        assert_eq!(message.entries[1].entry_type, EntryType::EntryConfChangeV2);
        assert_eq!(to_wire(message), sent);
    }

    #[test]
    fn messages_that_raft_would_panic_on_are_refused() {
        let refused = |change: &dyn Fn(&mut pb::RaftMessage)| {
            let mut message = append();
            change(&mut message);
            from_wire(message).expect_err("invalid message")
        };
        assert_eq!(refused(&|message| message.entries[1].index = 9), BadMessage::Entries);
        assert_eq!(refused(&|message| message.entries[1].term = 2), BadMessage::Entries);
        assert_eq!(refused(&|message| message.entries[1].term = 5), BadMessage::Entries);
        assert_eq!(refused(&|message| message.entries[0].kind = 1), BadMessage::Entries);
        assert_eq!(refused(&|message| message.commit = u64::MAX), BadMessage::Number);
        for local in [MessageType::MsgHup, MessageType::MsgSnapshot, MessageType::MsgUnreachable] {
            let kind = local as u32;
            assert_eq!(refused(&|message| message.kind = kind), BadMessage::Kind(kind));
        }
        let kind = MessageType::MsgReadIndex as u32;
        assert_eq!(refused(&|message| message.kind = kind), BadMessage::EntryCount);
        let round = |message: &mut pb::RaftMessage| {
            message.kind = kind;
            message.entries.truncate(1);
        };
        assert_eq!(refused(&round), BadMessage::Round);
        let kind = MessageType::MsgPropose as u32;
        assert_eq!(refused(&|message| message.kind = kind), BadMessage::Entries);
        assert_eq!(
            refused(&|message| (message.kind, message.entries) = (kind, Vec::new())),
            BadMessage::EntryCount
        );
    }

    #[test]
    fn consecutive_appends_are_joined_while_they_are_small() {
        let append = |to, (from, through): (u64, u64), term, bytes| {
            let entry = |index| Entry { index, term, data: vec![0; bytes].into(), ..Entry::default() };
            let mut message =
                Message { to, term: 4, index: from - 1, log_term: 3, commit: from, ..Message::default() };
            message.set_msg_type(MessageType::MsgAppend);
            message.set_entries((from..=through).map(entry).collect::<Vec<_>>().into());
            message
        };
        let joined = |messages| {
            let of = |message: &Message| (message.to, message.index, message.entries.len(), message.commit);
            join_appends(messages).iter().map(of).collect::<Vec<_>>()
        };
        let heartbeat = Message { to: 2, term: 4, ..Message::default() };
        // Two appends for member 2, one for member 3, and a new commit index for member 2.
        let batch = vec![
            append(2, (7, 8), 3, 1),
            append(3, (7, 8), 3, 1),
            append(2, (9, 9), 3, 1),
            append(2, (10, 9), 3, 1),
        ];
        assert_eq!(joined(batch), [(2, 6, 3, 10), (3, 6, 2, 7)]);
        let apart = [
            [append(2, (7, 8), 3, 1), append(2, (10, 10), 3, 1)],
            [append(2, (7, 8), 4, 1), append(2, (9, 9), 3, 1)],
            [append(2, (7, 8), 3, 1 << 16), append(2, (9, 9), 3, 1)],
            [heartbeat, append(2, (7, 7), 3, 1)],
        ];
        for messages in apart {
            assert_eq!(joined(messages.to_vec()).len(), 2);
        }
    }
}
