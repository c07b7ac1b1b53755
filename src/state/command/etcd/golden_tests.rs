//! Pins the JSON of a member in etcd's membership changes and member lists.

use super::EtcdMember;
use crate::tests::golden::assert_round_trip;

#[test]
fn etcd_member() {
    let member = EtcdMember {
        id: 1,
        peer_urls: Some(vec!["p".into()]),
        is_learner: true,
        name: "n".into(),
        client_urls: vec!["c".into()],
        is_promotion: true,
    };
    assert_round_trip(
        &member,
        r#"{"id":1,"peerURLs":["p"],"isLearner":true,"name":"n","clientURLs":["c"],"isPromote":true}"#,
    );
}
