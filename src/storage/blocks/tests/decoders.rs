//! Tests the decoders of blocks and their rows with arbitrary bytes. The input size bounds the memory that they
//! allocate: a block's table of changes has at most one entry per `CHANGE_BYTES` of input, and file reads allocate in
//! proportion to the bytes that exist.

use proptest::prelude::*;

use super::*;
use crate::storage::checksum::CHECKSUM_BYTES;

/// Asserts that the accessors of a decoded block are consistent with each other.
fn use_block(block: &Block) {
    assert_eq!(block.positions_from(FullRevision::default()), 0..block.len());
    for position in 0..block.len() {
        let change = block.entry(position);
        assert_eq!(block.find(change.at), Some(position));
        assert!(block.covers(change.at));
        assert!(change.at.successor() > change.at);
    }
    assert!(block.first() <= block.last());
}

/// Encodes a block without its leading checksum.
fn body(changes: &[BlockEntry]) -> Vec<u8> {
    block::encode(changes)[CHECKSUM_BYTES..].to_vec()
}

/// Creates block entries with key-value pairs of the given lengths. Every fifth pair is external.
fn changes(lengths: &[usize]) -> Vec<BlockEntry> {
    let changes = (1..).zip(lengths).map(|(main, length)| {
        let extent = Extent { file: 7, start: 1 << 20, length: u32::try_from(*length).expect("small") };
        BlockEntry::from_change(&change(main, 0, *length, main % 3 == 0), (main % 5 == 0).then_some(extent))
    });
    changes.collect()
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    #[test]
    fn a_decoded_block_has_all_changes(lengths in proptest::collection::vec(0usize..500, 1..30)) {
        let changes = changes(&lengths);
        let block = Block::decode(changes[0].at, &block::encode(&changes)).expect("decoded");
        prop_assert_eq!(block.len(), changes.len());
        for (position, change) in changes.iter().enumerate() {
            prop_assert_eq!(&block.entry(position), change);
        }
        use_block(&block);
    }

    #[test]
    fn any_bytes_are_a_block_or_damaged(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        prop_assert!(Block::decode(FullRevision::default(), &bytes).is_err());
        if let Ok(block) = Block::decode(FullRevision::default(), &checksum::seal(&bytes)) {
            use_block(&block);
        }
    }

    /// A modified block is rejected. If its checksum is recomputed, it is either rejected or decodes to changes that
    /// encode to the same bytes.
    #[test]
    fn a_modified_block_is_refused_or_decoded_exactly(
        lengths in proptest::collection::vec(0usize..60, 1..6),
        at in any::<prop::sample::Index>(),
        bytes in proptest::collection::vec(any::<u8>(), 1..9),
        cut in 0usize..30,
        extra in 0usize..3,
    ) {
        let changes = changes(&lengths);
        let original = body(&changes);
        let mut body = original.clone();
        let start = at.index(body.len());
        let end = (start + bytes.len()).min(body.len());
        body[start..end].copy_from_slice(&bytes[..end - start]);
        body.truncate(body.len() - cut.min(body.len()));
        body.resize(body.len() + extra, 0);
        let mut with_old_checksum = block::encode(&changes)[..CHECKSUM_BYTES].to_vec();
        with_old_checksum.extend_from_slice(&body);
        let decoded = Block::decode(changes[0].at, &with_old_checksum);
        prop_assert_eq!(decoded.is_ok(), body == original);
        if let Ok(block) = Block::decode(changes[0].at, &checksum::seal(&body)) {
            use_block(&block);
            let read: Vec<_> = block.entries().collect();
            prop_assert_eq!(super::decoders::body(&read), body);
        }
    }

    #[test]
    fn any_bytes_are_a_row_or_damaged(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
        let sealed = checksum::seal(&bytes);
        if let Ok(BlockLocation::File(block, summary)) = rows::decode_location(&sealed) {
            prop_assert_eq!(rows::encode_location(block, summary), sealed);
        }
        drop(rows::decode_location(&bytes));
        match rows::first_revision(&bytes) {
            Ok(first) => prop_assert_eq!(&rows::key(first)[1..], &bytes[1..]),
            Err(_) => prop_assert_ne!(bytes.len(), 13),
        }
    }
}
