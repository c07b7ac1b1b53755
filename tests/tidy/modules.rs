//! The sources follow the table of modules in `module_uses.md`.

use std::collections::{BTreeMap, BTreeSet};

use super::{column, rust_files, word};

const DOCUMENT: &str = include_str!("module_uses.md");

/// Layers that all modules may use.
const COMMON: [&str; 2] = ["wire", "base"];

/// A row of the table.
struct Module {
    /// Below `src`: a layer, or a layer and a module in it.
    path: &'static str,
    /// How other rows name it: by its last word, or by its path if a lower module has that word, too.
    name: &'static str,
    may_use: BTreeSet<&'static str>,
}

impl Module {
    fn layer(&self) -> &'static str {
        self.path.split_once('/').map_or(self.path, |(layer, _)| layer)
    }
}

/// The layers are in their order, from the top.
fn modules() -> Vec<Module> {
    let last_word = |path: &'static str| path.rsplit_once('/').map_or(path, |(_, word)| word);
    let paths: Vec<_> = column(DOCUMENT, "module", 0).collect();
    let rows = paths.iter().zip(column(DOCUMENT, "module", 1)).enumerate();
    rows.map(|(row, (&path, uses))| {
        let is_taken = paths[row + 1..].iter().any(|lower| last_word(lower) == last_word(path));
        let name = if is_taken { path } else { last_word(path) };
        Module { path, name, may_use: uses.split_terminator(", ").collect() }
    })
    .collect()
}

/// The module that contains a path which begins with these two words.
fn find<'a>(modules: &'a [Module], layer: &str, child: &str) -> Option<&'a Module> {
    let at = |path: &str| modules.iter().find(|module| module.path == path);
    at(&format!("{layer}/{child}")).or_else(|| at(layer))
}

#[test]
fn modules_use_only_allowed_modules() {
    let modules = modules();
    let mut used: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let mut wrong = Vec::new();
    // Test files may use any module.
    for file in rust_files("src").into_iter().filter(|file| !file.is_test()) {
        let parts: Vec<String> = file.name.split('/').skip(1).map(word).collect();
        let Some(module) = find(&modules, &parts[0], parts.get(1).map_or("", String::as_str)) else {
            // The root of a layer without a row only lists and calls its modules.
            wrong.extend((parts.len() > 1).then(|| format!("{} has no row", file.name)));
            continue;
        };
        let is_root = file.name == format!("src/{}.rs", module.path);
        if is_root && file.text.lines().any(|line| line.starts_with("use super::")) {
            wrong.push(format!("{} names another module with `super`", file.name));
        }
        for (layer, child) in used_paths(&file.text) {
            match find(&modules, &layer, &child) {
                // The layer `backup` has a released path, whose item it must export.
                None if layer == "renamed" && child == module.path => {}
                None => wrong.push(format!("{}: crate::{layer} lacks its layer, or a row", file.name)),
                Some(other) if other.path == module.path || COMMON.contains(&other.path) => {}
                Some(other) => drop(used.entry(module.path).or_default().insert(other.name)),
            }
        }
    }
    for Module { path, may_use, .. } in &modules {
        let uses = used.remove(path).unwrap_or_default();
        wrong.extend(uses.difference(may_use).map(|name| format!("{path} uses {name}")));
        wrong.extend(may_use.difference(&uses).map(|name| format!("{path} no longer uses {name}")));
    }
    assert!(wrong.is_empty(), "module uses differ from tests/tidy/module_uses.md: {wrong:#?}");
}

#[test]
fn layers_use_only_lower_layers() {
    let modules = modules();
    let height = |module: &Module| modules.iter().rposition(|other| other.layer() == module.layer());
    for module in &modules {
        for other in modules.iter().filter(|other| module.may_use.contains(other.name)) {
            assert!(
                height(other) >= height(module),
                "{} uses {}, which is above it",
                module.path,
                other.path
            );
        }
    }
}

#[test]
fn module_uses_have_no_cycle() {
    let mut left: BTreeMap<_, _> =
        modules().into_iter().map(|module| (module.name, module.may_use)).collect();
    while !left.is_empty() {
        let free = |may_use: &BTreeSet<&str>| may_use.iter().all(|name| !left.contains_key(name));
        let lowest: Vec<_> =
            left.iter().filter(|(_, may_use)| free(may_use)).map(|(name, _)| *name).collect();
        assert!(!lowest.is_empty(), "these modules use each other in a cycle: {:?}", left.keys());
        left.retain(|name, _| !lowest.contains(name));
    }
}

#[test]
fn paths_are_found_in_groups() {
    let found =
        used_paths("use crate::a::{self, b::{C, D}, e};\nuse crate::{f, g::h};\n// crate::i\ncrate::j::K");
    let found: Vec<_> = found.iter().map(|(first, second)| format!("{first} {second}")).collect();
    assert_eq!(found, ["a self", "a b", "a e", "f ", "g h", "j K"]);
}

/// The first two words of each path that a file names with `crate::`.
fn used_paths(text: &str) -> Vec<(String, String)> {
    let code: String = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let mut found = Vec::new();
    for path in
        code.match_indices("crate::").flat_map(|(index, prefix)| branches(&code[index + prefix.len()..]))
    {
        let first = word(path);
        let rest = path[first.len()..].strip_prefix("::").unwrap_or_default();
        found.extend(branches(rest).into_iter().map(|second| (first.clone(), word(second))));
    }
    found
}

/// The items of the group with which the text begins. Any other text is one item.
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
