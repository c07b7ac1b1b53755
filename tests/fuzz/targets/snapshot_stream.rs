//! The snapshot that a member receives from another. Each part of the input is the payload of a piece.

use bytes::Bytes;
use decklog::internal::storage::checksum_of;

use super::{SEPARATOR, commands, parts, pass_on, receive, state_after};

const CHUNK_HEADER_BYTES: usize = 16;
const TRAILER_BYTES: usize = 33;

pub fn seeds() -> Vec<Vec<u8>> {
    let chunk = state_after(commands()).chunks().next().expect("there is a piece").expect("it is read");
    let records = &chunk[CHUNK_HEADER_BYTES..];
    vec![records.to_vec(), records.chunks(100).collect::<Vec<_>>().join(SEPARATOR)]
}

pub fn run(input: &[u8]) -> bool {
    let parts = parts(input);
    let mut records = parts.concat();
    if let Some((earlier, trailer)) = records.split_last_chunk_mut::<TRAILER_BYTES>() {
        let sum =
            [&(earlier.len() as u64).to_le_bytes()[..], &checksum_of(&[earlier]).to_le_bytes()].concat();
        trailer[TRAILER_BYTES - sum.len()..].copy_from_slice(&sum);
    }
    let mut records = Bytes::from(records);
    let chunks = (0..).zip(parts).map(|(number, part)| chunk(number, &records.split_to(part.len())));
    receive(chunks).map(pass_on).is_ok()
}

fn chunk(number: u64, payload: &[u8]) -> Bytes {
    let (number, length) = (number.to_le_bytes(), (payload.len() as u32).to_le_bytes());
    let sum = checksum_of(&[&number, &length, payload]).to_le_bytes();
    [&number[..], &length, &sum, payload].concat().into()
}
