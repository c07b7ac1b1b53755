//! The streams of raft's messages from a member that runs etcd, down to the commands in their entries.

pub use decklog::internal::fuzzing::peers::etcd_streams as run;

/// An append in term 1, with a put of `k`. It comes alone, and then followed by a continuation.
pub fn seeds() -> Vec<Vec<u8>> {
    let entry = |index| [16, 1, 24, index, 34, 5, 34, 3, 10, 1, b'k'];
    let with_length = |bytes: &[u8]| [&(bytes.len() as u64).to_be_bytes(), bytes].concat();
    let append = with_length(&[&[8, 3, 16, 1, 24, 2, 32, 1, 58, 11][..], &entry(1)].concat());
    let one = 1_u64.to_be_bytes();
    vec![append.clone(), [&[2][..], &append, &[0, 1], &one, &with_length(&entry(2)), &one].concat()]
}
