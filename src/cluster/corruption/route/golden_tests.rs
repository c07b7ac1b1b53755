//! Pins the JSON responses that members send each other during a corruption check.

use super::{HashKvResponse, Header};
use crate::cluster::corruption::tables::TableSums;
use crate::tests::golden::assert_round_trip;

#[test]
fn hash_response() {
    assert_round_trip(
        &HashKvResponse {
            header: Header { revision: 1 },
            hash: 2,
            compact_revision: 3,
            hash_revision: Some(4),
        },
        r#"{"header":{"revision":1},"hash":2,"compact_revision":3,"hash_revision":4}"#,
    );
}

#[test]
fn table_checksums() {
    assert_round_trip(&TableSums { leases: 1, users: 2 }, r#"{"leases":1,"users":2}"#);
}
