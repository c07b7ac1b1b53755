//! Pins the JSON of a full backup's header and manifest.

use super::{FullBackupHeader, Manifest};
use crate::backup::RestorePoint;
use crate::tests::golden::assert_round_trip;

#[test]
fn full_backup_header() {
    let header = FullBackupHeader {
        segment: "s".into(),
        run: 1,
        end: RestorePoint { index: 2, term: 3, revision: 4, time: 5 },
        log_bytes: 6,
        bytes: 7,
        parts: 8,
        is_end_unreliable: true,
        running_time: Some(9),
    };
    assert_round_trip(
        &header,
        r#"{"segment":"s","run":1,"end":{"index":2,"term":3,"revision":4,"time":5},"log_bytes":6,"bytes":7,
            "parts":8,"is_end_unsure":true,"running_time":9}"#,
    );
}

#[test]
fn manifest() {
    assert_round_trip(
        &Manifest { parts: vec!["p".into()], state: "s".into() },
        r#"{"parts":["p"],"state":"s"}"#,
    );
}
