//! Pins the JSON of the v2 store in etcd's snapshot files.

use super::{Node, V2Store};
use crate::tests::golden::{assert_round_trip, assert_serializes};

const ROOT: &str = r#"{"Path":"/","Value":"v","Children":{"a":{"Path":"/a","Value":"w","Children":null}}}"#;

#[test]
fn node() {
    let child = Node { path: "/a".into(), value: "w".into(), children: None };
    let children = Some([("a".to_owned(), child)].into());
    assert_round_trip(&Node { path: "/".into(), value: "v".into(), children }, ROOT);
}

#[test]
fn store() {
    let json = format!(r#"{{"Root":{ROOT}}}"#);
    let V2Store { root } = serde_json::from_str(&json).expect("the store is accepted");
    assert_serializes(&root, ROOT);
}
