//! etcd's raft log. A segment is a row of records. Each has a length field, a protobuf message, and padding to a
//! multiple of 8 bytes. One CRC32C runs over the data of all records of all segments.

mod read;
#[cfg(test)]
mod tests;
mod write;

use bytes::Bytes;

pub(crate) use read::EtcdWal;
pub(crate) use write::write_wal;

use crate::wire::etcd_raft::ConfState;

/// The kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
/// The first record of a segment. It has the checksum of the segments before it.
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

const LENGTH_BYTES: u64 = 8;
/// The length field has the size of the record in its low bits. Above them are the padding, and a flag for it.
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

/// etcd's `etcdserverpb.Metadata`: the owner of a log.
#[derive(Clone, PartialEq, prost::Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

/// etcd's `walpb.Snapshot`: a start needs no entry up to this one.
#[derive(Clone, PartialEq, prost::Message)]
struct SnapshotRecord {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(message, optional, tag = "3")]
    conf_state: Option<ConfState>,
}

/// The name of a segment has its number, and the index of its first entry.
fn segment_name(number: u64, index: u64) -> String {
    format!("{number:016x}-{index:016x}.wal")
}
