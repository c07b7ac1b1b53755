//! Pins the flag values that select what `decklog resize` waits for.

use super::WaitFor;
use crate::tests::golden::assert_value_names;

#[test]
fn wait_names() {
    assert_value_names(&[(WaitFor::All, "all"), (WaitFor::Removals, "removals"), (WaitFor::None, "none")]);
}
