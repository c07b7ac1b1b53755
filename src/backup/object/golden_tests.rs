//! Pins the JSON header that every object in the continuous backup has.

use super::{Encryption, ObjectHeader};
use crate::tests::golden::assert_round_trip;

#[test]
fn object_header() {
    let encryption = Some(Encryption { key: "k".into(), salt: "s".into() });
    assert_round_trip(
        &ObjectHeader { name: "n".into(), bytes: 1, encryption, about: 2_u64 },
        r#"{"name":"n","bytes":1,"encryption":{"key":"k","salt":"s"},"about":2}"#,
    );
}
