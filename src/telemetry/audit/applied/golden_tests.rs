//! Pins the JSON fields of the audit log lines that the apply thread writes.

use super::{Cause, Effect};
use crate::tests::golden::assert_serializes;

#[test]
fn cause_and_effect() {
    let cause = Cause { call: "c", user: Some("u".into()), via: Some("v".into()) };
    assert_serializes(&cause, r#"{"call":"c","user":"u","via":"v"}"#);
    assert_serializes(&Effect { revision: Some(1), replayed: true }, r#"{"revision":1,"replayed":true}"#);
}
