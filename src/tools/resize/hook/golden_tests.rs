//! Pins the JSON in which the Helm chart describes a release to the chart's hook.

use super::ReleaseRecord;

#[test]
fn release_record() {
    let json = r#"{"settings":{"a":"b"},"pods":"p","refusals":{"c":"d"},"confirmed":["e"],"revision":1}"#;
    let ReleaseRecord { settings, pods, refusals, confirmed, revision } =
        serde_json::from_str(json).expect("the record is accepted");
    assert_eq!(Vec::from_iter(settings), [("a".to_owned(), "b".to_owned())]);
    assert_eq!(pods, "p");
    assert_eq!(Vec::from_iter(refusals), [("c".to_owned(), "d".to_owned())]);
    assert_eq!(confirmed, ["e"]);
    assert_eq!(revision, 1);
}
