//! The log, as a start and `decklog inspect` read it. Each part of the input is a segment.

use std::sync::Arc;

use bytes::Buf;
use decklog::internal::command;
use decklog::internal::ids::{ClusterId, MemberId};
use decklog::internal::storage::{Disk, MemoryDisk, checksum_of};
use decklog::internal::wal::{self, HardState, Owner, Wal, WalEntry, WalOptions};

use super::{POSITION, SEPARATOR, commands, entry, parts};

const OWNER: Owner = Owner { member: MemberId(7), cluster: ClusterId(8) };
const OPTIONS: WalOptions = WalOptions { segment_bytes: 512 };
const HEADER_BYTES: usize = 16;
/// The place of the salt in the payload of a segment's head.
const SALT: std::ops::Range<usize> = 40..48;

pub fn seeds() -> Vec<Vec<u8>> {
    let disk = MemoryDisk::default();
    let (mut log, _) = Wal::open(Arc::new(disk.clone()), OWNER, OPTIONS).expect("a new log opens");
    let hard_state = HardState { term: POSITION.term.0, vote: 7, commit: POSITION.index.0 };
    log.begin_after(hard_state, POSITION).expect("the disk works");
    for (index, command) in (POSITION.index.0 + 1..).zip(commands()) {
        let entry = WalEntry { index, term: hard_state.term, kind: 0, data: entry(vec![command]) };
        log.append(None, &[entry]).and_then(|()| log.flush()).expect("the disk works");
    }
    log.close().expect("the disk works");
    let segments: Vec<_> = (1..).map_while(|id| disk.read(&name(id)).ok()).collect();
    vec![segments.join(SEPARATOR)]
}

pub fn run(input: &[u8]) -> bool {
    let disk = Arc::new(MemoryDisk::default());
    for (id, part) in (1..).zip(parts(input)) {
        let mut segment = part.to_vec();
        repair(id, &mut segment);
        disk.replace(&name(id), segment);
    }
    wal::inspect(&*disk, &mut |_| {}).expect("a damaged log can be inspected");
    let Ok((_, mut content)) = Wal::open(disk.clone(), OWNER, OPTIONS) else { return false };
    let (_, again) = Wal::open(disk, OWNER, OPTIONS).expect("an accepted log opens again");
    content.torn_bytes = 0;
    assert_eq!(content, again, "the first start has changed the log");
    content.entries.iter().all(|entry| command::decode(entry.index, &entry.data).is_ok())
}

fn name(id: u64) -> String {
    format!("{id:016x}.wal")
}

/// Renews the checksums of all records. A payload checksum of 0 is kept, so that a fuzzer can tear a write.
fn repair(id: u64, segment: &mut [u8]) {
    let (mut offset, mut salt) = (0, 0);
    while let Some((header, rest)) = segment.get_mut(offset..).and_then(<[u8]>::split_first_chunk_mut) {
        let header: &mut [u8; HEADER_BYTES] = header;
        let place = [id ^ salt, offset as u64].map(u64::to_le_bytes).concat();
        let sum = |bytes: &[u8]| checksum_of(&[&place, bytes]).to_le_bytes();
        // Marks have no payload, and a length that no segment reaches.
        let payload = rest.get(..(&header[..]).get_u32_le() as usize).unwrap_or_default();
        if header[4..8] != [0; 4] {
            header[4..8].copy_from_slice(&sum(payload));
        }
        if header[..4] != [0; 4] {
            let header_sum = sum(&header[..12]);
            header[12..].copy_from_slice(&header_sum);
        }
        if offset == 0 {
            salt = payload.get(SALT).map_or(0, |mut salt| salt.get_u64_le());
        }
        offset += HEADER_BYTES + payload.len().next_multiple_of(8);
    }
}
