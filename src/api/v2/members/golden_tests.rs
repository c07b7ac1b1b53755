//! Pins the JSON body of the v2 API's requests that add or update a member.

use super::PeerUrls;

#[test]
fn peer_urls() {
    let PeerUrls { urls } = serde_json::from_str(r#"{"peerURLs":["u"]}"#).expect("the body is accepted");
    assert_eq!(urls, ["u"]);
}
