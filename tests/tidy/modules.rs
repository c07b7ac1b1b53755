//! Checks that each layer of `src` uses only the layers below it, and that its modules have no dependency cycle.

use std::collections::BTreeSet;

use super::{leading_word, rust_files};

/// The layers of `src`, from top to bottom.
const LAYERS: &str = "tools embed server api kubernetes cluster telemetry client_error pipeline backup state storage net config wire base";
/// The layers that are groups of separate modules. Each other layer is one module, whose files may use each other.
const GROUPS: [&str; 6] = ["tools", "api", "cluster", "telemetry", "pipeline", "state"];

/// A layer, and the name of a module or item in that layer.
type Module = (String, String);

/// Pairs of a module and one that it uses. Test files may use any module, so they are left out.
fn uses() -> BTreeSet<(Module, Module)> {
    let mut uses = BTreeSet::new();
    for file in rust_files("src").into_iter().filter(|file| !file.is_test()) {
        let mut parts = file.name.split('/').skip(1).map(leading_word);
        let user = (parts.next().expect("the file is below src"), parts.next().unwrap_or_default());
        uses.extend(used_paths(&file.text).into_iter().map(|used| (user.clone(), used)));
    }
    uses
}

#[test]
fn layers_use_only_lower_layers() {
    let depth = |layer: &str| LAYERS.split(' ').position(|known| known == layer);
    let mut wrong = uses();
    wrong.retain(|((user, _), (used, _))| match (user.as_str(), used.as_str()) {
        // These files export the layers.
        ("lib" | "internal" | "main", _) => false,
        // The compiler allows a use of `crate::tests` only in test code, such as the tests at the end of a file.
        (_, "tests") => false,
        _ => depth(user).zip(depth(used)).is_none_or(|(user, used)| used < user),
    });
    assert!(wrong.is_empty(), "these modules use a higher layer, or a path without its layer: {wrong:?}");
}

#[test]
fn module_uses_have_no_cycle() {
    let mut left = uses();
    left.retain(|(user, used)| user != used && user.0 == used.0 && GROUPS.contains(&user.0.as_str()));
    while !left.is_empty() {
        // A module that uses no other module cannot be part of a cycle, so drop the edges that lead to it.
        let users: BTreeSet<_> = left.iter().map(|(user, _)| user.clone()).collect();
        let before = left.len();
        left.retain(|(_, used)| users.contains(used));
        assert!(left.len() < before, "these uses contain a cycle: {left:?}");
    }
}

#[test]
fn paths_are_found_in_groups() {
    let found =
        used_paths("use crate::a::{self, b::{C, D}, e};\nuse crate::{f, g::h};\n// crate::i\ncrate::j::K");
    let found: Vec<_> = found.iter().map(|(first, second)| format!("{first} {second}")).collect();
    assert_eq!(found, ["a self", "a b", "a e", "f ", "g h", "j K"]);
}

/// Returns the first two segments of each `crate::` path in a file, ignoring comment lines.
fn used_paths(text: &str) -> Vec<(String, String)> {
    let code: String = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let mut found = Vec::new();
    for path in
        code.match_indices("crate::").flat_map(|(index, prefix)| branches(&code[index + prefix.len()..]))
    {
        let first = leading_word(path);
        let rest = path[first.len()..].strip_prefix("::").unwrap_or_default();
        found.extend(branches(rest).into_iter().map(|second| (first.clone(), leading_word(second))));
    }
    found
}

/// Returns the items of the `{...}` use group at the start of `text`, or `text` itself if it does not start with a
/// group.
fn branches(text: &str) -> Vec<&str> {
    let Some(group) = text.strip_prefix('{') else { return vec![text] };
    let (mut items, mut depth, mut start) = (Vec::new(), 0_usize, 0);
    for (index, letter) in group.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                items.extend(Some(group[start..index].trim()).filter(|item| !item.is_empty()));
                start = index + 1;
                if letter == '}' {
                    break;
                }
            }
            _ => {}
        }
    }
    items
}
