//! The file format of etcd's WAL. A segment is a sequence of records. Each has a length field, a protobuf message, and
//! padding to a multiple of 8 bytes. A single running CRC-32C covers the data of all records in all segments.

mod read;
#[cfg(test)]
mod tests;
mod write;

use bytes::Bytes;

pub(crate) use read::EtcdWal;
pub(crate) use write::write_wal;

use crate::wire::etcd_raft::ConfState;

/// The record types of etcd's WAL.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
/// The type of each segment's first record, which holds the running checksum of the previous segments.
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

const LENGTH_BYTES: u64 = 8;
/// The number of low bits of the length field that hold the record's size. The top byte holds the padding length, and a
/// flag that is set if there is padding.
const SIZE_BITS: u32 = 56;
const HAS_PADDING: u64 = 0x80;

/// etcd's `walpb.Record`.
#[derive(Clone, PartialEq, prost::Message)]
struct Record {
    #[prost(int64, required, tag = "1")]
    kind: i64,
    #[prost(uint32, required, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

/// etcd's `etcdserverpb.Metadata`: the member and cluster that own a WAL.
#[derive(Clone, PartialEq, prost::Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

/// etcd's `walpb.Snapshot`: records a raft snapshot, so that a restart needs no entries up to its index.
#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(message, optional, tag = "3")]
    conf_state: Option<ConfState>,
}

/// Returns a segment's file name, which consists of its sequence number and the index of its first entry.
fn segment_name(number: u64, index: u64) -> String {
    format!("{number:016x}-{index:016x}.wal")
}
