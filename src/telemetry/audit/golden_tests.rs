//! Pins the JSON fields that frame an audit log line: its time, event and part number.

use bytes::Bytes;
use serde_json::{Value, json};

use super::record;
use crate::telemetry::subject::CallSubject;

#[test]
fn last_part_of_divided_record() {
    // A line holds 1,000 keys, so the second line gets the last key and a part number.
    let mut subject = CallSubject::default();
    for _ in 0..1001 {
        subject.add_deleted_key(&Bytes::from_static(b"k"));
    }
    let lines = record("change", &json!({ "first": 1 }), subject, &json!({ "last": 3 }));
    let last_line = lines.lines().last().expect("the record has a line");
    let fields: Value = serde_json::from_str(last_line).expect("the line is JSON");
    let time = fields["time"].as_str().expect("the line has a time");
    assert_eq!(
        last_line.replace(time, "T"),
        r#"{"time":"T","event":"change","first":1,"keys":[{"op":"delete","key":"k"}],"last":3,"part":2}"#
    );
}
