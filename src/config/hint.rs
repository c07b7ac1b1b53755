//! Suggestions for unknown flags and keys.

use super::Error;
use super::flags;

/// Flags that only the command line has.
const COMMAND_LINE_ONLY: [&str; 3] = ["config-file", "version", "help"];
/// Settings of other servers, each with the flag that does their job.
const HABITS: [(&str, &str); 3] =
    [("port", "listen-client-urls"), ("host", "listen-client-urls"), ("bind", "listen-client-urls")];

/// The error for an unknown flag, with a suggestion.
pub fn unknown_flag(name: &str) -> Error {
    let hint = match similar(name, &COMMAND_LINE_ONLY) {
        Some(known) => format!("did you mean --{known}?"),
        None => "--help lists all flags".to_owned(),
    };
    Error::UnknownFlag { name: name.to_owned(), hint }
}

/// The error for an unknown key of a configuration file, with a suggestion.
pub fn unknown_key(name: &str) -> String {
    if name.starts_with("//") {
        return "a comment begins with #".to_owned();
    }
    match similar(name, &[]) {
        Some(known) => format!("unknown key {name:?}: did you mean {known}?"),
        None => format!("unknown key {name:?}: keys must match the flag names in --help"),
    }
}

/// The flag with the most similar name, and the shortest among equals. `ETCD_NAME`, `--name` and `data_dir` count as flag names.
fn similar(name: &str, more: &[&'static str]) -> Option<&'static str> {
    let plain = plain(name);
    if let Some((_, flag)) = HABITS.iter().find(|(habit, _)| *habit == plain) {
        return Some(flag);
    }
    let names = flags::all().map(|flag| flag.name).chain(more.iter().copied());
    let begins = |known: &str| known.strip_prefix(&plain).is_some_and(|rest| rest.starts_with('-'));
    let letters = |known| if begins(known) { 1 } else { strsim::osa_distance(&plain, known) };
    let (letters, _, known) = names.map(|known| (letters(known), known.len(), known)).min()?;
    (letters <= 3.min(plain.len() / 3)).then_some(known)
}

/// A name in the spelling of flags.
pub fn plain(name: &str) -> String {
    let plain = name.trim().trim_start_matches('-').to_ascii_lowercase().replace('_', "-");
    plain.strip_prefix("etcd-").map_or(plain.clone(), str::to_owned)
}
