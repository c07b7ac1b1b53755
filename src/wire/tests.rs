//! Tests that `EncodedKeyValue` has the same wire format as `KeyValue`, and that arbitrary bytes either decode or
//! return an error.

use proptest::prelude::*;
use prost::Message;

use super::*;

/// A `RangeResponse` with decoded pairs, for comparison with the encoded ones.
#[derive(Clone, PartialEq, prost::Message)]
struct DecodedRange {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
    #[prost(bool, tag = "3")]
    more: bool,
    #[prost(int64, tag = "4")]
    count: i64,
}

fn bytes() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..20).prop_map(Bytes::from)
}

fn pair() -> impl Strategy<Value = KeyValue> {
    (bytes(), any::<i64>(), any::<i64>(), any::<i64>(), bytes(), any::<i64>()).prop_map(
        |(key, create_revision, mod_revision, version, value, lease)| KeyValue {
            key,
            create_revision,
            mod_revision,
            version,
            value,
            lease,
        },
    )
}

fn damaged(mut whole: Vec<u8>, at: prop::sample::Index, change: u8, cut: usize) -> Vec<u8> {
    if !whole.is_empty() {
        let index = at.index(whole.len());
        whole[index] ^= change;
        whole.truncate(whole.len() - cut.min(whole.len()));
    }
    whole
}

#[test]
fn a_group_with_a_known_field_number_is_refused() {
    let decode = |bytes: &[u8]| <EncodedKeyValue as Message>::decode(bytes).expect("a message").decode().ok();
    // An empty group as field 6, which is the lease, and as the unknown field 7.
    assert_eq!([decode(&[0x33, 0x34]), decode(&[0x3b, 0x3c])], [None, Some(KeyValue::default())]);
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    #[test]
    fn encoded_pairs_are_sent_like_decoded_ones(kvs in proptest::collection::vec(pair(), 0..5), more in any::<bool>()) {
        let decoded = DecodedRange { kvs: kvs.clone(), more, count: 3 };
        let encoded = etcdserverpb::RangeResponse { kvs: kvs.iter().map(Into::into).collect(), more, count: 3, header: None };
        prop_assert_eq!(encoded.encode_to_vec(), decoded.encode_to_vec());
        let read = etcdserverpb::RangeResponse::decode(encoded.encode_to_vec().as_slice()).expect("decoded");
        prop_assert_eq!(&read, &encoded);
        for (read, pair) in read.kvs.iter().zip(&kvs) {
            prop_assert_eq!(&read.decode().expect("a pair"), pair);
            prop_assert_eq!(read.as_bytes().len(), pair.encoded_len());
        }
    }

    #[test]
    fn a_pair_without_its_value_is_the_same_pair(pair in pair(), at in any::<prop::sample::Index>(), change in any::<u8>(), cut in 0usize..9) {
        let encoded = pair.encode_to_vec();
        let without = without_value(&encoded).concat();
        prop_assert_eq!(KeyValue::decode(without.as_slice()).expect("a pair"), KeyValue { value: Bytes::new(), ..pair });
        // Even for damaged input, the bytes before and after the value field are a prefix and a suffix of the input.
        let damaged = damaged(encoded, at, change, cut);
        let [before, after] = without_value(&damaged);
        prop_assert!(damaged.starts_with(before) && damaged.ends_with(after));
    }

    #[test]
    fn a_view_of_a_pair_matches_its_decoding(pairs in [pair(), pair()], at in any::<prop::sample::Index>(), change in any::<u8>(), cut in 0usize..9) {
        // In concatenated messages, the last occurrence of each field counts.
        let repeated = pairs.each_ref().map(Message::encode_to_vec).concat();
        for bytes in [pairs[0].encode_to_vec(), repeated.clone(), damaged(repeated, at, change, cut)] {
            let decoded = KeyValue::decode(bytes.as_slice()).ok();
            let expected = decoded.as_ref().map(|&KeyValue { ref key, create_revision, mod_revision, version, ref value, lease }| {
                PairView { key, create_revision, mod_revision, version, value, lease }
            });
            prop_assert_eq!(PairView::decode(&bytes).ok(), expected);
        }
    }

    /// An invalid pair is detected when it is decoded, and causes no panic.
    #[test]
    fn any_bytes_are_decoded_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
        let shared = Bytes::from(bytes.clone());
        drop(EncodedKeyValue::from_encoded(shared.clone()).decode());
        drop(format!("{:?}", EncodedEvent::from_encoded(shared)));
        if let Ok(merged) = <EncodedKeyValue as Message>::decode(bytes.as_slice()) {
            // Re-encoding may shorten the bytes, so compare the decoded messages.
            let direct = KeyValue::decode(bytes.as_slice());
            prop_assert_eq!(direct.ok(), EncodedKeyValue::decode(&merged).ok());
        }
        drop(etcdserverpb::RangeResponse::decode(bytes.as_slice()));
        drop(etcdserverpb::WatchResponse::decode(bytes.as_slice()));
        drop(etcdserverpb::TxnResponse::decode(bytes.as_slice()));
    }

    #[test]
    fn damaged_responses_match_the_decoded_form(
        kvs in proptest::collection::vec(pair(), 1..4),
        at in any::<prop::sample::Index>(),
        change in any::<u8>(),
        cut in 0usize..10,
    ) {
        let whole = DecodedRange { kvs, more: true, count: 9 }.encode_to_vec();
        let bytes = damaged(whole, at, change, cut);
        let encoded = etcdserverpb::RangeResponse::decode(bytes.as_slice());
        if let (Ok(encoded), Ok(decoded)) = (encoded, DecodedRange::decode(bytes.as_slice())) {
            let read: Vec<_> = encoded.kvs.iter().map(EncodedKeyValue::decode).collect();
            prop_assert_eq!(read.into_iter().collect::<Result<Vec<_>, _>>().ok(), Some(decoded.kvs));
            prop_assert_eq!((encoded.more, encoded.count), (decoded.more, decoded.count));
        }
    }
}
