//! Pins the JSON of the v2 API's responses, and of the v2 nodes in the store.

use super::V2Body;
use super::error::V2Fault;
use super::listing::ListingText;
use super::node::{NodeAction, NodeEvent, NodePath, StoredNode, TreeNode};
use crate::tests::golden::{assert_round_trip, assert_serializes};

#[test]
fn node_actions() {
    use NodeAction::{CompareAndDelete, CompareAndSwap, Create, Delete, Expire, Get, Set, Update};
    assert_round_trip(
        &[Get, Set, Create, Update, CompareAndSwap, Delete, CompareAndDelete, Expire],
        r#"["get","set","create","update","compareAndSwap","delete","compareAndDelete","expire"]"#,
    );
}

#[test]
fn stored_node() {
    let node = StoredNode {
        action: NodeAction::Create,
        value: "v".into(),
        created: Some(1),
        expires_millis: Some(2),
        is_silent: true,
    };
    assert_round_trip(
        &node,
        r#"{"action":"create","value":"v","created":1,"expires_millis":2,"is_silent":true}"#,
    );
}

fn node(path: &str) -> TreeNode {
    TreeNode {
        key: NodePath::parse(path).expect("the path is valid"),
        value: Some("v".into()),
        dir: true,
        expiration: Some("e".into()),
        ttl: 1,
        modified_index: 2,
        created_index: 3,
    }
}

#[test]
fn node_event() {
    let event = NodeEvent {
        action: NodeAction::Update,
        node: Some(node("/a")),
        prev_node: Some(node("/c")),
        index: 4,
    };
    assert_serializes(
        &event,
        r#"{"action":"update",
            "node":{"key":"/a","value":"v","dir":true,"expiration":"e","ttl":1,"modifiedIndex":2,"createdIndex":3},
            "prevNode":{"key":"/c","value":"v","dir":true,"expiration":"e","ttl":1,"modifiedIndex":2,"createdIndex":3}}"#,
    );
}

#[test]
fn listing() {
    let mut text = ListingText::new(node("/a"), 0);
    text.push(node("/a/b"));
    let expected = concat!(
        r#"{"action":"get","node":{"key":"/a","value":"v","dir":true,"expiration":"e","ttl":1,"nodes":["#,
        r#"{"key":"/a/b","value":"v","dir":true,"expiration":"e","ttl":1,"modifiedIndex":2,"createdIndex":3}"#,
        r#"],"modifiedIndex":2,"createdIndex":3}}"#,
        "\n"
    );
    assert_eq!(text.finish(), expected);
}

#[test]
fn error_response() {
    let V2Body::Whole(body) = V2Fault::KeyNotFound.at(7, "/a").response().into_body() else {
        panic!("an error response is not a stream");
    };
    assert_eq!(body, concat!(r#"{"errorCode":100,"message":"Key not found","cause":"/a","index":7}"#, "\n"));
}
