//! Pins the JSON header of the file that keeps entries across a restart if the continuous backup does not have them yet.

use super::Header;
use crate::backup::RestorePoint;
use crate::tests::golden::assert_round_trip;

#[test]
fn unsaved_entries_header() {
    let start = RestorePoint { index: 2, term: 3, revision: 4, time: 5 };
    assert_round_trip(
        &Header { incarnation: 1, start, unreliable: vec![(6, 7)] },
        r#"{"incarnation":1,"start":{"index":2,"term":3,"revision":4,"time":5},"unsure":[[6,7]]}"#,
    );
}
