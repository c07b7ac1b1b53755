//! Compares the JSON writer with prost-reflect for protobuf's mapping, and with fixed text for Go's encoding.

use proptest::prelude::*;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind as Declared, MapKey, MessageDescriptor, SerializeOptions, Value};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Dialect, Error, MessageType, ObjectWriter, POOL};
use crate::wire::etcdserverpb::response_op::Response;
use crate::wire::etcdserverpb::{Member, MemberListResponse, ResponseHeader, ResponseOp, TxnResponse};

fn json(kind: &'static MessageType, dialect: Dialect, encoded: &[u8]) -> Result<String, Error> {
    let mut out = Vec::new();
    let mut object = ObjectWriter::open(kind, dialect, &mut out);
    object.write_fields(encoded, &mut out)?;
    object.close(&mut out);
    Ok(String::from_utf8(out).expect("JSON is UTF-8"))
}

/// Returns the response types of all services that have JSON paths.
fn responses() -> Vec<MessageDescriptor> {
    let has_no_json = ["decklogpeer", "decklogsize", "grpc.health.v1"];
    let services = POOL.services().filter(|service| !has_no_json.contains(&service.package_name()));
    services.flat_map(|service| service.methods().map(|method| method.output()).collect::<Vec<_>>()).collect()
}

fn pick<T: Copy>(random: &mut SmallRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}

fn random_value(kind: &Declared, random: &mut SmallRng) -> Value {
    let any_number = random.random();
    let number = pick(random, &[0, 1, 2, 1 << 63, u64::MAX, any_number]);
    let length = random.random_range(0..5);
    let letters = ['a', '"', '\\', '\n', '\0', '\x7f', '<', 'é', '\u{2028}', '🦀'];
    match kind {
        Declared::Bool => Value::Bool(number != 0),
        Declared::Uint32 => Value::U32(number as u32),
        Declared::Uint64 => Value::U64(number),
        Declared::Int64 => Value::I64(number.cast_signed()),
        Declared::Enum(_) => Value::EnumNumber(number as i32),
        Declared::Double => Value::F64(pick(
            random,
            &[0.0, 60.0, 0.1, 1e-7, 1e30, f64::NAN, f64::INFINITY, f64::NEG_INFINITY],
        )),
        Declared::String => Value::String((0..length).map(|_| pick(random, &letters)).collect()),
        Declared::Bytes => Value::Bytes((0..length).map(|_| random.random::<u8>()).collect()),
        Declared::Message(kind) => Value::Message(random_message(kind, random)),
        other => panic!("the JSON writer does not support {other:?}"),
    }
}

/// Sets about three quarters of the fields. A map gets one entry, because prost-reflect orders entries by their hash.
fn random_message(kind: &MessageDescriptor, random: &mut SmallRng) -> DynamicMessage {
    let mut message = DynamicMessage::new(kind.clone());
    for field in kind.fields() {
        let value = match field.kind() {
            _ if random.random_range(0..4) == 0 => continue,
            Declared::Message(entry) if field.is_map() => {
                let value = random_value(&entry.map_entry_value_field().kind(), random);
                Value::Map([(MapKey::U64(pick(random, &[0, u64::MAX])), value)].into())
            }
            item if field.is_list() => {
                Value::List((0..random.random_range(0..3)).map(|_| random_value(&item, random)).collect())
            }
            single => random_value(&single, random),
        };
        message.set_field(&field, value);
    }
    message
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(64))]

    /// This test also fails if a response gains a field of a type that the writer does not support.
    #[test]
    fn every_response_is_written_as_by_prost_reflect(seed in any::<u64>()) {
        let random = &mut SmallRng::seed_from_u64(seed);
        for kind in responses() {
            let (message, mut expected) = (random_message(&kind, random), Vec::new());
            let options = SerializeOptions::new().use_proto_field_name(true);
            message.serialize_with_options(&mut serde_json::Serializer::new(&mut expected), &options)?;
            let found = json(MessageType::of(&kind), Dialect::Protobuf, &message.encode_to_vec())?;
            prop_assert_eq!(found, String::from_utf8(expected)?);
        }
    }

    #[test]
    fn a_damaged_response_is_refused_or_gives_valid_json(seed in any::<u64>()) {
        let random = &mut SmallRng::seed_from_u64(seed);
        for kind in responses() {
            let mut encoded = random_message(&kind, random).encode_to_vec();
            let index = random.random_range(0..=encoded.len());
            encoded.insert(index, random.random());
            let is_valid = DynamicMessage::decode(kind.clone(), &encoded[..]).is_ok();
            for dialect in [Dialect::Protobuf, Dialect::Go] {
                match json(MessageType::of(&kind), dialect, &encoded) {
                    Ok(text) => drop(serde_json::from_str::<serde_json::Value>(&text)?),
                    Err(error) => prop_assert!(!is_valid, "{error} in {encoded:?}"),
                }
            }
        }
    }
}

#[test]
fn unknown_fields_and_explicit_defaults_are_omitted() {
    // An empty key, a version of 0, the unknown field 9, and a lease of 5.
    let text = json(MessageType::named("KeyValue"), Dialect::Protobuf, &[0x0a, 0, 0x20, 0, 0x48, 1, 0x30, 5]);
    assert_eq!(text.expect("a valid pair"), r#"{"lease":"5"}"#);
}

#[test]
fn go_escapes_html_and_may_show_ids_in_hexadecimal() {
    let header = ResponseHeader { cluster_id: 255, member_id: u64::MAX, revision: -1, raft_term: 16 };
    let member = Member { id: 16, name: "<a&\"é\n\u{2028}\u{2029}>z".into(), ..Member::default() };
    let encoded = MemberListResponse { header: Some(header), members: vec![member] }.encode_to_vec();
    let name = ["", "003ca", r#"0026\"é\n"#, "2028", "2029", "003ez"].join(r"\u");
    for (dialect, [cluster, own, id]) in [
        (Dialect::Go, ["255", "18446744073709551615", "16"]),
        (Dialect::GoWithHexIds, [r#""ff""#, r#""ffffffffffffffff""#, r#""10""#]),
    ] {
        let header = format!(r#"{{"cluster_id":{cluster},"member_id":{own},"revision":-1,"raft_term":16}}"#);
        let expected = format!(r#"{{"header":{header},"members":[{{"ID":{id},"name":"{name}"}}]}}"#);
        let text = json(MessageType::named("MemberListResponse"), dialect, &encoded);
        assert_eq!(text.expect("a valid list"), expected);
    }
}

#[test]
fn nested_transactions_are_written_up_to_a_limit() {
    let nested = |depth| {
        let txn = (0..depth).fold(TxnResponse::default(), |inner, _| TxnResponse {
            responses: vec![ResponseOp { response: Some(Response::ResponseTxn(inner)) }],
            ..TxnResponse::default()
        });
        json(MessageType::named("TxnResponse"), Dialect::Go, &txn.encode_to_vec())
    };
    assert_eq!(nested(1).expect("it is shallow"), r#"{"responses":[{"Response":{"response_txn":{}}}]}"#);
    assert!(nested(50).is_ok());
    assert!(matches!(nested(51), Err(Error::TooDeep)));
}
