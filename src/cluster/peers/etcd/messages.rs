//! Translates raft messages between Decklog's wire format and etcd's, field by field. Does no I/O.

use crate::pipeline::consensus::MessageType;
use crate::state::command::etcd::{EtcdEntryKind, unwrap, wrap};
use crate::wire::etcd_raft::{EtcdEntry, EtcdMessage};
use crate::wire::peer as pb;

const PROPOSE: u32 = MessageType::MsgPropose as u32;
const READ: u32 = MessageType::MsgReadIndex as u32;
const READ_RESPONSE: u32 = MessageType::MsgReadIndexResp as u32;
/// The entry kind of a membership change in Decklog's wire format.
const CHANGE: u32 = 2;
/// Prefix that pads etcd's 8-byte ReadIndex request ID to Decklog's 24 bytes. Decklog's own request IDs start with a
/// member ID, which is never 0, so they cannot be mistaken for padded ones.
const READ_PADDING: [u8; 16] = [0; 16];

/// etcd sent an entry of an unsupported type, which no tested etcd version writes. A member that needs this entry
/// cannot catch up.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("an entry has the unsupported type {0}; export this member, and run it as etcd")]
pub(super) struct UnknownEntryKind(u32);

/// Converts a message to etcd's format. Returns `None` if it contains an entry that only Decklog can read.
pub(super) fn to_etcd(message: pb::RaftMessage) -> Option<EtcdMessage> {
    let pb::RaftMessage {
        kind,
        to,
        from,
        term,
        log_term,
        index,
        entries,
        commit,
        reject,
        reject_hint,
        context,
        ..
    } = message;
    let entry = |pb::RaftEntry { term, index, data, .. }| {
        let (kind, data) = match kind {
            READ_RESPONSE if data.starts_with(&READ_PADDING) => {
                (EtcdEntryKind::Normal, data.slice(READ_PADDING.len()..))
            }
            READ | READ_RESPONSE => (EtcdEntryKind::Normal, data),
            _ => unwrap(&data)?,
        };
        Some(EtcdEntry { kind: kind as u32, term, index, data })
    };
    let entries = entries.into_iter().map(entry).collect::<Option<_>>()?;
    Some(EtcdMessage {
        kind,
        to,
        from,
        term,
        log_term,
        index,
        entries,
        commit,
        snapshot: None,
        reject,
        reject_hint,
        context,
    })
}

/// Converts a message from etcd's format. The result still has to be validated, like a message from a Decklog member.
pub(super) fn from_etcd(message: EtcdMessage) -> Result<pb::RaftMessage, UnknownEntryKind> {
    let EtcdMessage {
        kind,
        to,
        from,
        term,
        log_term,
        index,
        entries,
        commit,
        reject,
        reject_hint,
        context,
        ..
    } = message;
    let entry = |entry: EtcdEntry| {
        let entry_kind = EtcdEntryKind::from_number(entry.kind).ok_or(UnknownEntryKind(entry.kind))?;
        let data = match kind {
            READ if entry.data.len() == 8 => [&READ_PADDING[..], &entry.data].concat().into(),
            READ | READ_RESPONSE => entry.data,
            _ => wrap(entry_kind, entry.data),
        };
        // A proposed membership change keeps entry kind 0 (a normal entry), because the leader recognizes it by the
        // wrapper around its data.
        let kind = if entry_kind == EtcdEntryKind::ConfChange && kind != PROPOSE { CHANGE } else { 0 };
        Ok(pb::RaftEntry { kind, term: entry.term, index: entry.index, data })
    };
    let entries = entries.into_iter().map(entry).collect::<Result<_, _>>()?;
    Ok(pb::RaftMessage {
        kind,
        to,
        from,
        term,
        log_term,
        index,
        entries,
        commit,
        reject,
        reject_hint,
        context,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::pipeline::consensus::from_wire;

    const APPEND: u32 = MessageType::MsgAppend as u32;

    fn message(kind: u32, entry_kind: u32, data: &'static [u8]) -> EtcdMessage {
        let entries = vec![EtcdEntry { kind: entry_kind, term: 2, index: 8, data: data.into() }];
        EtcdMessage { kind, to: 1, from: 2, term: 2, index: 7, entries, ..EtcdMessage::default() }
    }

    #[test]
    fn etcd_entries_survive_the_round_trip() {
        for sent in [
            message(APPEND, 0, b"put"),
            message(APPEND, 0, b""),
            message(APPEND, 1, b"add"),
            message(PROPOSE, 1, b"add"),
        ] {
            let received = from_etcd(sent.clone()).expect("the kind is known");
            assert!(from_wire(received.clone()).is_ok());
            assert_eq!(to_etcd(received), Some(sent));
        }
        assert_eq!(from_etcd(message(APPEND, 2, b"joint")), Err(UnknownEntryKind(2)));
    }

    #[test]
    fn an_etcd_read_id_survives_the_round_trip() {
        let request = from_etcd(message(READ, 0, b"12345678")).expect("the kind is known");
        assert!(from_wire(request.clone()).is_ok());
        assert_eq!(
            to_etcd(pb::RaftMessage { kind: READ_RESPONSE, ..request }),
            Some(message(READ_RESPONSE, 0, b"12345678"))
        );
    }

    #[test]
    fn native_entries_never_reach_etcd() {
        let entries = vec![pb::RaftEntry { data: Bytes::from_static(&[8, 1]), ..Default::default() }];
        assert_eq!(to_etcd(pb::RaftMessage { kind: APPEND, entries, ..Default::default() }), None);
    }
}
