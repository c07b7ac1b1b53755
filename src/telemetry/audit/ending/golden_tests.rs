//! Pins the JSON fields that report a call's result in the audit log.

use super::{AuditResult, CallEnding};
use crate::tests::golden::assert_serializes;

#[test]
fn call_results() {
    let ending = CallEnding { result: AuditResult::Denied, error: Some("e") };
    assert_serializes(&ending, r#"{"result":"denied","error":"e"}"#);
    assert_serializes(
        &[AuditResult::Ok, AuditResult::Denied, AuditResult::Failed, AuditResult::Unknown],
        r#"["ok","denied","failed","unknown"]"#,
    );
}
