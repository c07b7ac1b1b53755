//! Suggestions for unknown flags and keys.

use super::Error;
use super::flags;

/// Flags that exist only on the command line, and are not in the flag table.
const COMMAND_LINE_ONLY: [&str; 3] = ["config-file", "version", "help"];
/// Flags that users know from other servers, each with the equivalent Decklog flag.
const FOREIGN_FLAGS: [(&str, &str); 3] =
    [("port", "listen-client-urls"), ("host", "listen-client-urls"), ("bind", "listen-client-urls")];

/// Returns the error for an unknown flag, with a suggestion.
pub fn unknown_flag(name: &str) -> Error {
    let hint = match similar(name, &COMMAND_LINE_ONLY) {
        Some(known) => format!("did you mean --{known}?"),
        None => "--help lists all flags".to_owned(),
    };
    Error::UnknownFlag { name: name.to_owned(), hint }
}

/// Returns the error message for an unknown key in a configuration file, with a suggestion.
pub fn unknown_key(name: &str) -> String {
    match similar(name, &[]) {
        Some(known) => format!("unknown key {name:?}: did you mean {known}?"),
        None => format!("unknown key {name:?}: keys must match the flag names in --help"),
    }
}

/// Returns the flag whose name is most similar to `name`, if one is close enough. The shortest name wins a tie.
/// Spellings such as `ETCD_NAME`, `--name` and `data_dir` are normalized first.
fn similar(name: &str, more: &[&'static str]) -> Option<&'static str> {
    let normalized = normalized(name);
    if let Some((_, flag)) = FOREIGN_FLAGS.iter().find(|(foreign, _)| *foreign == normalized) {
        return Some(flag);
    }
    let names = flags::all().map(|flag| flag.name).chain(more.iter().copied());
    let is_prefix_of =
        |known: &str| known.strip_prefix(&normalized).is_some_and(|rest| rest.starts_with('-'));
    let distance = |known| if is_prefix_of(known) { 1 } else { strsim::osa_distance(&normalized, known) };
    let (distance, _, known) = names.map(|known| (distance(known), known.len(), known)).min()?;
    (distance <= 3.min(normalized.len() / 3)).then_some(known)
}

/// Converts a spelling such as `ETCD_DATA_DIR` or `--data_dir` to that of a flag name, `data-dir`.
fn normalized(name: &str) -> String {
    let normalized = name.trim().trim_start_matches('-').to_ascii_lowercase().replace('_', "-");
    normalized.strip_prefix("etcd-").map_or(normalized.clone(), str::to_owned)
}
