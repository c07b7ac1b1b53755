//! Pins the names of the output formats that Decklog's own tools accept.

use super::Format;
use crate::tests::golden::assert_value_names;

#[test]
fn format_names() {
    assert_value_names(&[(Format::Simple, "simple"), (Format::Json, "json")]);
}
