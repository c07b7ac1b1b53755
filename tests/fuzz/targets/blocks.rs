//! Blocks of the store, their outlines, and the rows that locate them. The input has no checksum.

use decklog::internal::fuzzing::blocks as fuzzing;
use decklog::internal::ids::FullRevision;
use decklog::internal::state::Recovery;
use decklog::internal::storage::checksum_of;

use super::{commands, state_after};

pub fn seeds() -> Vec<Vec<u8>> {
    let slice = state_after(commands()).changes(FullRevision::default()).expect("the state is read");
    fuzzing::encode(&slice.changes).map(|sealed| sealed[4..].to_vec()).into()
}

pub fn run(input: &[u8]) -> bool {
    let sealed = [&checksum_of(&[input]).to_le_bytes(), input].concat();
    let mut index = Recovery::default();
    let encoded = fuzzing::decode_and_encode(&sealed, &mut |change| index.add(change));
    encoded.map(|encoded| assert_eq!(encoded, sealed, "the decoder has lost or changed something")).is_ok()
}
