//! Pins the names of the cases and Kubernetes profiles that `decklog bench` accepts.

use super::Case;
use super::kube::Profile;
use crate::tests::golden::assert_value_names;

#[test]
fn case_names() {
    assert_value_names(&[
        (Case::Put, "put"),
        (Case::Fill, "fill"),
        (Case::Range, "range"),
        (Case::TxnPut, "txn-put"),
        (Case::Mixed, "mixed"),
        (Case::WatchFanout, "watch-fanout"),
        (Case::WatchKeys, "watch-keys"),
        (Case::WatchLatency, "watch-latency"),
        (Case::LeaseKeepalive, "lease-keepalive"),
        (Case::RangeMany, "range-many"),
        (Case::Login, "login"),
    ]);
}

#[test]
fn profile_names() {
    assert_value_names(&[(Profile::Small, "5000"), (Profile::Medium, "30000"), (Profile::Large, "100000")]);
}
