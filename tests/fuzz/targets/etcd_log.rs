//! The log and the v2 store in a directory of etcd, for `decklog import`. The first part of the input is the v2 store.
//! Each further part is a segment.

use std::fs;

use bytes::{Buf, Bytes};
use decklog::internal::fuzzing::etcd_files as fuzzing;
use prost::Message;

use super::{POSITION, SEPARATOR, members, parts, without_padding};

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

pub fn seeds() -> Vec<Vec<u8>> {
    let folder = tempfile::tempdir().expect("a temporary folder is created");
    let store = fuzzing::write(folder.path(), POSITION, &members());
    let segment = fs::read(folder.path().join(name(0))).expect("the segment is read");
    vec![[&store, without_padding(&segment[..4096])].join(SEPARATOR)]
}

pub fn run(input: &[u8]) -> bool {
    let (folder, parts) = (tempfile::tempdir().expect("a temporary folder is created"), parts(input));
    let mut checksum = 0;
    for (number, part) in parts[1..].iter().enumerate() {
        let segment = repaired(&[part, &[0; 16][..]].concat(), &mut checksum);
        fs::write(folder.path().join(name(number)), segment).expect("the segment is written");
    }
    fuzzing::read_log(folder.path()) & fuzzing::read_v2_store(parts[0])
}

fn name(number: usize) -> String {
    format!("{number:016x}-0000000000000000.wal")
}

/// Renews the checksums up to the first invalid record, and leaves out the padding. The rest stays as it is.
fn repaired(mut rest: &[u8], checksum: &mut u32) -> Vec<u8> {
    let mut segment = Vec::new();
    while let Some((field, after)) = rest.split_at_checked(8)
        && let size @ 1.. = (&field[..4]).get_u32_le() as usize
        && let Some((padded, after)) = after.split_at_checked(size.next_multiple_of(8))
        && let Ok(record) = Record::decode(&padded[..size])
    {
        *checksum = crc32c::crc32c_append(*checksum, &record.data);
        let record = Record { checksum: *checksum, ..record }.encode_to_vec();
        segment.extend((record.len() as u64).to_le_bytes().into_iter().chain(record));
        rest = after;
    }
    [&segment, rest].concat()
}
