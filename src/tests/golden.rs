//! Assertions for the `golden_tests` modules, which pin the names that serde and clap derive from Rust fields and
//! variants. Files, peers and users depend on these names. If a Rust rename fails a golden test, keep the expected text,
//! and restore the external name with `#[serde(rename)]` or `#[value(name)]`.
//!
//! A golden test lists every variant, and sets every field to a non-default value, because `#[serde(default)]` would
//! otherwise hide a field that is no longer read. The tests avoid `..Default::default()`, so that a new field causes a
//! compile error until it is added to the test.

use clap::ValueEnum;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Asserts that `value` serializes to exactly `expected`, ignoring the line breaks and indentation of `expected`.
#[track_caller]
pub fn assert_serializes(value: &impl Serialize, expected: &str) {
    let expected: String = expected.lines().map(str::trim).collect();
    assert_eq!(serde_json::to_string(value).expect("the value is serializable"), expected);
}

/// Asserts that `value` serializes to `expected`, and that parsing `expected` restores every serialized field.
/// The parsed value is compared through its JSON, because many of the types do not implement `PartialEq`.
#[track_caller]
pub fn assert_round_trip<T: Serialize + DeserializeOwned>(value: &T, expected: &str) {
    assert_serializes(value, expected);
    let parsed: T = serde_json::from_str(expected).expect("the expected JSON is accepted");
    assert_serializes(&parsed, expected);
}

/// Asserts that `expected` lists every variant of a clap enum in order, each with its name on the command line.
#[track_caller]
pub fn assert_value_names<T: ValueEnum>(expected: &[(T, &str)]) {
    let name =
        |variant: &T| variant.to_possible_value().expect("no variant is skipped").get_name().to_owned();
    let names: Vec<&str> = expected.iter().map(|(_, name)| *name).collect();
    assert_eq!(expected.iter().map(|(variant, _)| name(variant)).collect::<Vec<_>>(), names);
    assert_eq!(T::value_variants().iter().map(name).collect::<Vec<_>>(), names);
}
