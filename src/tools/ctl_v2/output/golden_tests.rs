//! Pins the JSON that the v2 etcdctl commands read and print, and the names of their output formats.

use super::{KeyError, KeyResponse, PrintedNode};
use crate::tests::golden::{assert_round_trip, assert_value_names};
use crate::tools::ctl_v2::arguments::V2Format;

#[test]
fn key_response() {
    let node = |key: &str, nodes| PrintedNode {
        key: key.into(),
        dir: true,
        value: "v".into(),
        nodes,
        created_index: 1,
        modified_index: 2,
        expiration: Some("e".into()),
        ttl: Some(3),
    };
    let response = KeyResponse {
        action: "set".into(),
        node: node("/a", Some(vec![node("/a/b", None)])),
        prev_node: Some(node("/c", None)),
        index: 4,
    };
    assert_round_trip(
        &response,
        r#"{"action":"set",
            "node":{"key":"/a","dir":true,"value":"v","nodes":[
                {"key":"/a/b","dir":true,"value":"v","nodes":null,"createdIndex":1,"modifiedIndex":2,
                "expiration":"e","ttl":3}
            ],"createdIndex":1,"modifiedIndex":2,"expiration":"e","ttl":3},
            "prevNode":{"key":"/c","dir":true,"value":"v","nodes":null,"createdIndex":1,"modifiedIndex":2,
                "expiration":"e","ttl":3}}"#,
    );
}

#[test]
fn error_response() {
    let json = r#"{"errorCode":100,"message":"m","cause":"c","index":1}"#;
    let KeyError { error_code, message, cause, index } =
        serde_json::from_str(json).expect("the error is accepted");
    assert_eq!((error_code, message.as_str(), cause.as_str(), index), (100, "m", "c", 1));
}

#[test]
fn format_names() {
    assert_value_names(&[
        (V2Format::Simple, "simple"),
        (V2Format::Extended, "extended"),
        (V2Format::Json, "json"),
    ]);
}
