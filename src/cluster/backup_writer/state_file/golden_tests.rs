//! Pins the JSON of the file in which a member persists the state of its continuous backup.

use super::{BackupState, StoredBackupState};
use crate::backup::TimelineEnd;
use crate::tests::golden::assert_round_trip;

#[test]
fn backup_state_file() {
    let stored = StoredBackupState {
        target: "t".into(),
        state: BackupState { timeline: 1, key: Some("k".into()) },
        replaces: vec![TimelineEnd { timeline: 2, cluster: Some(3), segment: 4, key: None }],
        fingerprint: Some("p".into()),
    };
    assert_round_trip(
        &stored,
        r#"{"target":"t","note":{"timeline":1,"key":"k"},"replaces":[{"timeline":2,"cluster":3,"segment":4}],
            "place":"p"}"#,
    );
}

#[test]
fn superseded_timeline_with_a_key() {
    let end = TimelineEnd { timeline: 2, cluster: Some(3), segment: 4, key: Some(5) };
    assert_round_trip(&end, r#"{"timeline":2,"cluster":3,"segment":4,"key":5}"#);
}
