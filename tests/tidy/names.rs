//! One name has one meaning in the whole crate, for every type that is not private to its module.

use std::collections::BTreeMap;

use super::{rust_files, word};

#[test]
fn public_types_have_unique_names() {
    let mut files: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for file in rust_files("src") {
        for name in file.text.lines().filter_map(public_type) {
            files.entry(name).or_default().push(file.name.clone());
        }
    }
    // As in the standard library, a module may have its own `Error`. Others call it `storage::Error`, for example.
    files.retain(|name, files| name != "Error" && files.len() > 1);
    assert!(files.is_empty(), "these names have several meanings: {files:#?}");
}

/// The name of the public type that a line defines. The `$name` of a macro is none.
fn public_type(line: &str) -> Option<String> {
    let rest = line.trim_start().strip_prefix("pub")?;
    let (_, name) =
        [" struct ", " enum ", " trait ", " type "].iter().find_map(|kind| rest.split_once(kind))?;
    Some(word(name)).filter(|name| !name.is_empty())
}

#[test]
fn public_types_are_found() {
    let lines = [
        "pub struct A<T>(T);",
        "    pub(in crate::x) enum B {",
        "struct C;",
        "pub fn d() {",
        "pub type E = A;",
    ];
    assert_eq!(lines.into_iter().filter_map(public_type).collect::<Vec<_>>(), ["A", "B", "E"]);
}
