//! Raft log entries in etcd's format. They enter the raft log when etcd's data is imported, and while the cluster is
//! *mixed*, meaning that it may have both etcd and Decklog members. Such an entry keeps its original bytes, so that it
//! can be sent back to etcd members. A wrapper distinguishes it from Decklog's own `EntryBatch`.
//!
//! While the cluster is mixed:
//!
//! - Each command is a separate entry.
//! - etcd's entries cannot carry `only_in_term`, so only the leader of that term may append such a command.
//! - Leases have no checkpoints, because an etcd leader would not clear them.
//! - Incarnations (the random IDs of data directories) are not enforced, because etcd has none.

mod decode;
mod encode;
mod fields;
pub(crate) mod names;
mod patches;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};
use serde::{Deserialize, Serialize};

use super::LeaseChange;
use crate::wire::etcd_raft::{ConfChange, HeaderOnly, LeaseChangeOnly};
use crate::wire::etcdserverpb::request_op::Request;
use crate::wire::etcdserverpb::{Member, TxnRequest};

pub(super) use decode::commands;
pub(crate) use decode::v2_write;
pub(crate) use encode::encode_entry;
pub(crate) use patches::EtcdPatch;

/// The encoded protobuf tags of fields 4 and 5, which `EntryBatch` reserves for wrapping etcd's entries.
const NORMAL_KEY: u8 = 4 << 3 | 2;
const CONF_CHANGE_KEY: u8 = 5 << 3 | 2;

/// The request ID bit that distinguishes etcd's entries from those of earlier Decklog releases, which do not mark their
/// entries in the header. Those releases leave the bit clear. In etcd's IDs, it is the highest bit of the member's
/// start time, and is set from April 2022 to September 2039.
const ETCD_ID_BIT: u64 = 1 << 47;

/// The values of etcd's `raftpb.ConfChangeType`.
const ADD_VOTER: u32 = 0;
const REMOVE: u32 = 1;
const UPDATE: u32 = 2;
const ADD_LEARNER: u32 = 3;

/// The entry types that etcd writes, numbered as in `raftpb.EntryType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EtcdEntryKind {
    Normal = 0,
    ConfChange = 1,
}

impl EtcdEntryKind {
    pub(crate) fn from_number(number: u32) -> Option<Self> {
        [Self::Normal, Self::ConfChange].into_iter().find(|kind| *kind as u32 == number)
    }
}

/// The implementation that proposed an entry in etcd's format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proposer {
    /// etcd proposed the entry. All membership changes also count as etcd's, whoever proposed them.
    Etcd,
    Decklog,
}

/// A member as etcd encodes it in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EtcdMember {
    pub id: u64,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
    /// Whether the change promotes a learner. Only set in the context of a `ConfChange`.
    #[serde(rename = "isPromote", skip_serializing_if = "std::ops::Not::not")]
    pub is_promotion: bool,
}

impl From<Member> for EtcdMember {
    fn from(Member { id, name, peer_ur_ls, client_ur_ls, is_learner }: Member) -> Self {
        Self {
            id,
            peer_urls: Some(peer_ur_ls),
            is_learner,
            name,
            client_urls: client_ur_ls,
            is_promotion: false,
        }
    }
}

impl From<EtcdMember> for Member {
    fn from(EtcdMember { id, peer_urls, is_learner, name, client_urls, .. }: EtcdMember) -> Self {
        Self { id, name, peer_ur_ls: peer_urls.unwrap_or_default(), client_ur_ls: client_urls, is_learner }
    }
}

/// Wraps the data of an etcd entry for Decklog's raft log. A new leader's empty entry is the same in both formats, so
/// it stays unwrapped.
pub(crate) fn wrap(kind: EtcdEntryKind, data: Bytes) -> Bytes {
    let key = match kind {
        EtcdEntryKind::Normal if data.is_empty() => return data,
        EtcdEntryKind::Normal => NORMAL_KEY,
        EtcdEntryKind::ConfChange => CONF_CHANGE_KEY,
    };
    let mut wrapped = BytesMut::with_capacity(data.len() + 11);
    wrapped.put_u8(key);
    encode_varint(data.len() as u64, &mut wrapped);
    wrapped.put(data);
    wrapped.freeze()
}

/// Extracts the type and data of an etcd entry, reversing `wrap`. Returns `None` for an entry that only Decklog can
/// read.
pub(crate) fn unwrap(data: &Bytes) -> Option<(EtcdEntryKind, Bytes)> {
    let kind = match data.first() {
        None => return Some((EtcdEntryKind::Normal, Bytes::new())),
        Some(&NORMAL_KEY) => EtcdEntryKind::Normal,
        Some(&CONF_CHANGE_KEY) => EtcdEntryKind::ConfChange,
        Some(_) => return None,
    };
    let mut rest = data.slice(1..);
    (decode_varint(&mut rest).ok()? == rest.len() as u64).then_some((kind, rest))
}

/// Returns the request ID in a wrapped etcd entry, which the proposing member uses to find the waiting caller.
pub(crate) fn request_id(data: &Bytes) -> Option<u64> {
    match unwrap(data)? {
        (EtcdEntryKind::Normal, data) => Some(HeaderOnly::decode(data).ok()?.header?.id),
        (EtcdEntryKind::ConfChange, data) => Some(ConfChange::decode(data).ok()?.id),
    }
}

/// Returns the lease grant or revocation in a wrapped etcd entry, if it has one.
pub(crate) fn lease_change(data: &Bytes) -> Option<LeaseChange> {
    let (EtcdEntryKind::Normal, data) = unwrap(data)? else { return None };
    let LeaseChangeOnly { grant, revocation } = LeaseChangeOnly::decode(data).ok()?;
    LeaseChange::from_requests(grant, revocation)
}

/// Returns whether etcd or Decklog proposed an entry in etcd's format. Returns `None` if the entry is empty or in
/// Decklog's own format.
#[inline]
pub(crate) fn proposer(data: &Bytes) -> Option<Proposer> {
    let header = match unwrap(data).filter(|(_, data)| !data.is_empty())? {
        (EtcdEntryKind::Normal, data) => HeaderOnly::decode(data).ok().and_then(|entry| entry.header),
        (EtcdEntryKind::ConfChange, _) => None,
    };
    let is_from_decklog = header.is_some_and(|header| header.is_of_decklog || header.id & ETCD_ID_BIT == 0);
    Some(if is_from_decklog { Proposer::Decklog } else { Proposer::Etcd })
}

/// Checks whether any operation of a transaction, in any branch and at any depth, satisfies `predicate`.
pub(crate) fn any_operation(txn: &TxnRequest, predicate: &dyn Fn(&Request) -> bool) -> bool {
    operations(txn).any(|operation| {
        predicate(operation)
            || matches!(operation, Request::RequestTxn(nested) if any_operation(nested, predicate))
    })
}

/// Checks whether either branch of a transaction contains a put, ignoring nested transactions.
pub(crate) fn has_top_level_put(txn: &TxnRequest) -> bool {
    operations(txn).any(|operation| matches!(operation, Request::RequestPut(_)))
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|operation| operation.request.as_ref())
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod golden_tests;
