//! Reads and compares the tables of etcd 3.7.1's interface in `tables/`. `wire.json` has messages, enums and services.
//! `errors.json` has the errors that clients see. `old-flags.json` has the flags of etcd 3.3 to 3.6 that 3.7 removed.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

/// Reads the table with this file name.
pub fn table(name: &str) -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/contract/tables").join(name);
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The text of a field that every row has.
pub fn text<'a>(row: &'a Value, field: &str) -> &'a str {
    row[field].as_str().unwrap_or_else(|| panic!("{field} is not a string in {row}"))
}

/// Panics with every line that only one side has.
pub fn assert_same(subject: &str, etcd: &BTreeSet<String>, decklog: &BTreeSet<String>) {
    let lines = |from: &BTreeSet<String>, other: &BTreeSet<String>, mark: &str| {
        from.difference(other).map(|line| format!("{mark} {line}\n")).collect::<String>()
    };
    let (missing, additional) = (lines(etcd, decklog, "missing: "), lines(decklog, etcd, "not etcd's:"));
    assert!(missing.is_empty() && additional.is_empty(), "{subject} differ:\n{missing}{additional}");
}
