//! Pins the JSON of the file in which a member persists the state of its continuous backup.

use super::{BackupNote, StoredNote};
use crate::backup::TimelineEnd;
use crate::tests::golden::assert_round_trip;

#[test]
fn backup_state_file() {
    let stored = StoredNote {
        target: "t".into(),
        note: BackupNote { timeline: 1, key: Some("k".into()) },
        replaces: vec![TimelineEnd { timeline: 2, cluster: Some(3), segment: 4 }],
        place: Some("p".into()),
    };
    assert_round_trip(
        &stored,
        r#"{"target":"t","note":{"timeline":1,"key":"k"},"replaces":[{"timeline":2,"cluster":3,"segment":4}],
            "place":"p"}"#,
    );
}
