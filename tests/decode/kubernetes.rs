//! The decoder of Kubernetes objects. An object is either whole or refused.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use decklog::internal::kubernetes::{EncryptionKeys, Error, Object, to_yaml};
use decklog::internal::wire::KeyValue;
use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use crate::objects::{entry, field, manager, stored};
use crate::{damage, in_own_process, seeds, with_memory_limit};

/// The size of the largest value that a server accepts by default.
const LARGEST_VALUE: usize = 3 << 19;

fn decode(value: &[u8]) -> Result<Option<Object>, Error> {
    let pair = KeyValue { value: value.to_vec().into(), mod_revision: 7, ..KeyValue::default() };
    Object::decode(&pair, &EncryptionKeys::default())
}

fn object(value: &[u8]) -> Object {
    decode(value).expect("it is valid").expect("it is an object")
}

fn custom_resource(spec: &str) -> Vec<u8> {
    format!(r#"{{"apiVersion":"example.com/v1","kind":"Thing","metadata":{{}},"spec":{spec}}}"#).into_bytes()
}

proptest! {
    #![proptest_config(seeds::properties(256))]

    #[test]
    fn an_object_is_decoded_whole_or_not_at_all(
        texts: BTreeMap<String, String>,
        blobs in prop::collection::btree_map("[a-z]{1,8}", any::<Vec<u8>>(), 0..4),
        cut: prop::sample::Index,
    ) {
        let fields = texts.iter().map(|(key, text)| entry(2, key, text));
        let fields: Vec<_> = fields.chain(blobs.iter().map(|(key, blob)| entry(3, key, blob))).collect();
        let value = stored("ConfigMap", &[], &fields);
        let blobs: Value = blobs.iter().map(|(key, blob)| (key, BASE64_STANDARD.encode(blob))).collect();
        let mut expected = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "a", "resourceVersion": "7" },
            "data": texts, "binaryData": blobs,
        });
        expected.as_object_mut().expect("a map").retain(|_, field| *field != json!({}));
        let decoded = object(&value);
        prop_assert_eq!(decoded.tree(), &expected);
        for (value, signature) in [(value, 4), (expected.to_string().into_bytes(), 15)] {
            let length = signature + cut.index(value.len() - signature);
            prop_assert!(matches!(decode(&value[..length]), Err(Error::Damaged(_))));
        }
    }
}

#[test]
fn damaged_objects_need_little_memory() {
    in_own_process(|| {
        let container = [field(1, "web"), field(8, entry(1, "cpu", field(1, "1")))].concat();
        let pod = stored("Pod", &[manager("kubelet", 1)], &[field(2, field(2, container))]);
        // The first object loads the schema.
        object(&pod);
        for seed in seeds::seeds(5000) {
            let (mut value, mut random) = (pod.clone(), SmallRng::seed_from_u64(seed));
            (0..=seed % 3).for_each(|_| damage(&mut value, &mut random));
            with_memory_limit(value.len(), 100, || drop(decode(&value)));
        }
    });
}

#[test]
fn objects_that_expand_are_refused() {
    in_own_process(|| {
        let nested = |depth, inner: &str| {
            custom_resource(&["[".repeat(depth), inner.to_owned(), "]".repeat(depth)].concat())
        };
        let deep_fields = field(17, field(7, field(1, "[".repeat(1000))));
        for value in [
            stored("Pod", &[], &[field(2, field(2, "").repeat(LARGEST_VALUE / 2))]),
            stored(
                "LimitRange",
                &[],
                &[field(
                    2,
                    field(1, (2..7).flat_map(|map| field(map, "")).collect::<Vec<_>>()).repeat(99_000),
                )],
            ),
            stored("Pod", &[deep_fields], &[]),
            nested(1, &(r#"{"":0},"#.repeat(LARGEST_VALUE / 7) + "0")),
            nested(200, ""),
            nested(LARGEST_VALUE / 2, ""),
        ] {
            assert_eq!(
                with_memory_limit(LARGEST_VALUE, 64, || decode(&value)).err(),
                Some(Error::TooComplex)
            );
        }
        let indented = object(&nested(120, &("0,".repeat(LARGEST_VALUE / 2) + "0")));
        assert_eq!(
            with_memory_limit(LARGEST_VALUE, 100, || to_yaml(indented.tree())),
            Err(Error::TooComplex)
        );
        let spec = json!({ "validation": "a".repeat(100_000), "versions": vec![json!({}); 15_000] });
        let definition = json!({ "apiVersion": "apiextensions.k8s.io/v1beta1", "kind": "A", "metadata": {}, "spec": spec });
        let definition = object(definition.to_string().as_bytes());
        assert_eq!(with_memory_limit(LARGEST_VALUE, 8, || definition.to_creation()), Err(Error::TooComplex));
        // Brackets in a string are only text.
        object(&custom_resource(&format!(r#""\"{}""#, "[".repeat(LARGEST_VALUE))));
    });
}

#[test]
fn only_a_flaw_in_the_status_allows_a_manifest() {
    let newer = field(900, "new");
    let in_spec = object(&stored("Pod", &[], &[field(2, &newer)]));
    assert_eq!(in_spec.tree()["spec"]["900"], json!(["new"]));
    assert_eq!(in_spec.to_creation(), Err(Error::UnknownField { message: "v1.PodSpec", number: 900 }));
    let in_status = object(&stored("Pod", &[], &[field(3, &newer)]));
    assert!(in_status.flaw().is_some());
    assert_eq!(
        in_status.to_creation(),
        Ok(json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "a" } }))
    );
    let latin = object(&stored("ConfigMap", &[], &[entry(2, "name", b"caf\xe9")]));
    assert_eq!(latin.to_replacement(None), Err(Error::InvalidText("data")));
}

#[test]
fn the_last_time_that_go_accepts_is_decoded() {
    let mut time = Vec::new();
    prost::encoding::int64::encode(1, &253_402_300_799, &mut time);
    let decoded = object(&stored("Pod", &[field(9, time)], &[]));
    assert_eq!(decoded.tree()["metadata"]["deletionTimestamp"], "9999-12-31T23:59:59Z");
}

/// Kubernetes 1.24 and earlier wrote an empty `clusterName` into every object, and many are never written again.
#[test]
fn a_removed_field_is_ignored_only_if_it_is_empty() {
    assert_eq!(object(&stored("ConfigMap", &[field(15, "")], &[])).flaw(), None);
    assert!(object(&stored("ConfigMap", &[field(15, "name")], &[])).flaw().is_some());
}
