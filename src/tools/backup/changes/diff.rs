//! Shows the difference between two values of a key. Kubernetes objects and JSON are compared as trees and shown as YAML,
//! and other values by their lines.

use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use similar::{Algorithm, ChangeTag};

use super::super::escape_bytes;
use crate::kubernetes::{self, Object, paths};

/// After this time, a diff of very different texts is completed with more lines than necessary.
const SEARCH_TIME: Duration = Duration::from_secs(1);
/// The number of unchanged lines shown around a change.
const CONTEXT_LINES: usize = 3;
/// The fields that identify an item in a list. They are shown although they are unchanged.
const ITEM_NAMES: [&str; 2] = ["name", "type"];
/// The name and value of an entry that stands for the unchanged entries of a map, and that entry in YAML.
const ELLIPSIS: (&str, &str) = ("...", r#""...": "...""#);
/// The top-level fields of a Secret that hold no secret, apart from its annotations.
const PUBLIC_FIELDS: [&str; 5] = ["apiVersion", "immutable", "kind", "metadata", "type"];

/// One value of a key.
#[derive(Clone, Copy)]
pub(super) struct Version<'a> {
    pub bytes: &'a [u8],
    pub object: Option<&'a Object>,
}

/// A key's value before and after a change. `None` means that the key did not exist.
pub(super) struct Comparison<'a>(pub [Option<Version<'a>>; 2]);

impl Comparison<'_> {
    /// Checks whether a value is a Secret. One that is damaged or in a rare encoding is recognized by its key.
    pub fn has_secret(&self, key: &[u8]) -> bool {
        self.0.iter().flatten().any(|version| match version.object {
            Some(object) => object.built_in_kind() == Some("Secret"),
            None => paths::has_part(key, "secrets"),
        })
    }

    /// Returns the lines of the diff, each of which starts with `-`, `+` or a space.
    pub fn lines(&self) -> Result<Vec<String>, kubernetes::Error> {
        diff(self.changed_parts())
    }

    /// Returns a diff that names the changed entries of a Secret, but shows none of their values.
    pub fn lines_without_values(&self) -> Result<Vec<String>, kubernetes::Error> {
        let mut trees = self.changed_parts();
        let are_objects = self.0.iter().flatten().all(|version| version.object.is_some());
        for (tree, label) in trees.iter_mut().zip(["(old value hidden)", "(new value hidden)"]) {
            match tree {
                Some(Value::Object(fields)) if are_objects => {
                    for (name, field) in fields {
                        let secret = match name.as_str() {
                            "metadata" => field.get_mut("annotations"),
                            name => (!PUBLIC_FIELDS.contains(&name)).then_some(field),
                        };
                        secret.into_iter().for_each(|secret| hide(secret, label));
                    }
                }
                Some(tree) => *tree = label.into(),
                None => {}
            }
        }
        diff(trees)
    }

    /// Returns both values without the parts that they share. A text is a single string.
    fn changed_parts(&self) -> [Option<Value>; 2] {
        let mut trees = self.0.map(|version| version.map(Version::tree));
        if let ([Some(old), Some(new)], [Some(before), Some(after)]) = (&mut trees, self.0) {
            let are_plain = before.object.is_none() && after.object.is_none() && before.bytes != after.bytes;
            // A tree hides the formatting of its JSON, and its YAML could equal the other side's text.
            if are_plain && (old == new || old.is_string() != new.is_string()) {
                return [Some(before.text()), Some(after.text())];
            }
            if old == new {
                return [None, None];
            }
            remove_common_parts(old, new);
        }
        trees
    }
}

impl Version<'_> {
    fn tree(self) -> Value {
        // The parser would round a number with more digits than 64 bits hold, and so might hide its change.
        let is_exact = || self.bytes.split(|byte| !byte.is_ascii_digit()).all(|digits| digits.len() < 20);
        let json = || {
            kubernetes::parse_json(self.bytes)
                .ok()
                .filter(|json| (json.is_object() || json.is_array()) && is_exact())
        };
        self.object.map(Object::to_comparable).or_else(json).unwrap_or_else(|| self.text())
    }

    fn text(self) -> Value {
        match str::from_utf8(self.bytes) {
            Ok(text) if !text.contains('\0') => text.into(),
            _ => format!("base64: {}", BASE64_STANDARD.encode(self.bytes)).into(),
        }
    }
}

fn hide(secret: &mut Value, label: &str) {
    match secret {
        Value::Object(entries) => entries.values_mut().for_each(|value| hide(value, label)),
        other if other == ELLIPSIS.0 => {}
        other => *other = label.into(),
    }
}

/// Reduces two different trees to the parts that differ, with the path to each.
fn remove_common_parts(old: &mut Value, new: &mut Value) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            let entries = old.len();
            old.retain(|name, before| match new.get_mut(name) {
                Some(after) if before == after => new.remove(name).is_none(),
                after => {
                    after.into_iter().for_each(|after| remove_common_parts(before, after));
                    true
                }
            });
            // A map without changed entries must not look empty.
            if old.len() < entries && (old.is_empty() || new.is_empty()) {
                for map in [old, new] {
                    map.entry(ELLIPSIS.0).or_insert(ELLIPSIS.0.into());
                }
            }
        }
        // Pairing unrelated items would hide the values that they happen to share, so other lists stay whole.
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            let ids = old.iter().zip(&*new).map(|(before, after)| common_id(before, after));
            let Some(ids) = ids.collect::<Option<Vec<_>>>() else { return };
            let pairs = std::mem::take(old).into_iter().zip(std::mem::take(new)).zip(ids);
            for ((mut before, mut after), (name, id)) in pairs.filter(|((before, after), _)| before != after)
            {
                remove_common_parts(&mut before, &mut after);
                (before[name], after[name]) = (id.clone(), id);
                old.push(before);
                new.push(after);
            }
        }
        _ => {}
    }
}

/// Returns the field and value that show two list items to be versions of the same one.
fn common_id(before: &Value, after: &Value) -> Option<(&'static str, Value)> {
    let name = ITEM_NAMES.into_iter().find(|name| before[name].is_string())?;
    (before[name] == after[name]).then(|| (name, before[name].clone()))
}

fn diff(trees: [Option<Value>; 2]) -> Result<Vec<String>, kubernetes::Error> {
    let [old, new] = trees.map(|tree| match tree {
        None => Ok(Vec::new()),
        Some(Value::String(text)) => Ok(text.split('\n').map(str::to_owned).collect()),
        Some(tree) => kubernetes::to_yaml(&tree)
            .map(|text| text.lines().map(|line| line.replace(ELLIPSIS.1, ELLIPSIS.0)).collect()),
    });
    let (old, new): (Vec<String>, Vec<String>) = (old?, new?);
    let deadline = Some(Instant::now() + SEARCH_TIME);
    let operations = similar::capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline);
    let lines = operations.iter().flat_map(|operation| operation.iter_changes(&old, &new));
    let lines: Vec<(ChangeTag, String)> = lines.map(|line| (line.tag(), line.value())).collect();
    let (mut shown, mut is_skipping) = (Vec::new(), false);
    for ((tag, line), is_visible) in lines.iter().zip(visible_lines(&lines)) {
        if is_visible {
            shown.push(format!("{tag}{}", escape_bytes(line.as_bytes())));
        } else if !is_skipping {
            shown.push(" ...".to_owned());
        }
        is_skipping = !is_visible;
    }
    Ok(shown)
}

/// Selects the changed lines, their neighbours, and the less indented lines above them, which are their parents in YAML.
fn visible_lines(lines: &[(ChangeTag, String)]) -> Vec<bool> {
    let (mut visible, mut child_depth) = (vec![false; lines.len()], 0);
    for (index, (tag, line)) in lines.iter().enumerate().rev() {
        // The dash of a list item has the same indentation as the list's name.
        let text = line.trim_start_matches(' ');
        let depth = 2 * (line.len() - text.len()) + usize::from(text.starts_with("- "));
        if *tag != ChangeTag::Equal {
            visible[index.saturating_sub(CONTEXT_LINES)..lines.len().min(index + CONTEXT_LINES + 1)]
                .fill(true);
            child_depth = depth;
        } else if depth < child_depth && !text.is_empty() {
            (visible[index], child_depth) = (true, depth);
        }
    }
    visible
}
