//! Pins the JSON fields of the audit log line for a client's call.

use super::{CallOrigin, Effect, Sender};
use crate::telemetry::audit::CallEnding;
use crate::tests::golden::assert_serializes;

#[test]
fn sender() {
    let origin = CallOrigin {
        api: "v3",
        call: "c".into(),
        address: "a".into(),
        certificate: Some("n".into()),
        needs_login: true,
    };
    assert_serializes(
        &Sender { origin: &origin, user: Some("u".into()), claimed_user: Some("v".into()) },
        r#"{"api":"v3","call":"c","address":"a","certificate":"n","user":"u","claimed_user":"v"}"#,
    );
}

#[test]
fn effect() {
    assert_serializes(
        &Effect { ending: CallEnding::CANCELLED, revision: Some(1) },
        r#"{"result":"unknown","error":"context canceled","revision":1}"#,
    );
}
