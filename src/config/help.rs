//! The texts of `--help` and `--version`. The help and docs/flags.md are generated from the table of flags.

use super::Tool;
use super::flags::{FlagEffect, GROUPS};
use crate::base::version::{DECKLOG_VERSION, ETCD_VERSION};

/// Four lines, as `etcd --version` prints them. Scripts read the first.
pub fn version() -> String {
    let os = match std::env::consts::OS {
        "macos" => "darwin",
        other => other,
    };
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: decklog {DECKLOG_VERSION}\nGo Version: none (Rust)\nGo OS/Arch: {os}/{arch}\n"
    )
}

/// Every flag that does something, by group.
pub fn text() -> String {
    let mut text = Tool::overview();
    text += "\nEach flag can be set by an environment variable: --data-dir by ETCD_DATA_DIR.\n\
             With --config-file FILE, the settings come from a YAML or JSON file, and only flags that etcd lacks override it.\n\
             docs/flags.md also lists the flags of etcd that have no effect in Decklog.\n";
    for group in GROUPS {
        let honoured = group.flags.iter().filter_map(|flag| match flag.action {
            FlagEffect::Honoured(help) => Some((flag, help)),
            _ => None,
        });
        for (place, (flag, help)) in honoured.enumerate() {
            if place == 0 {
                text += &format!("\n{}:\n", group.name);
            }
            text += &format!("  --{} '{}'\n      {help}.\n", flag.name, flag.default);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::flags::{self, Flag, Successor};

    const INTRODUCTION: &str = "\
# Flags

<!-- Made from src/config/flags.rs by: DECKLOG_WRITE_DOCS=1 cargo test --lib flags_document -->

These are the flags of the server, which knows all those of etcd 3.3 to 3.7. Write `--flag=value` or `--flag value`.
Each setting can also be a variable, such as `ETCD_DATA_DIR` for `--data-dir`, or a key in a file. [Configuration](configuration.md) has an example, and says which source wins.

## General

| flag | meaning |
| --- | --- |
| `--config-file` | YAML or JSON file with the settings; etcd's other flags and variables are then ignored |
| `--version` | Print the versions of etcd's API and of Decklog |
| `--help` | Print the commands and flags |
";

    /// docs/flags.md.
    fn markdown() -> String {
        let mut text = INTRODUCTION.to_owned();
        for group in GROUPS {
            let honoured = group.flags.iter().filter_map(|flag| match flag.action {
                FlagEffect::Honoured(help) => Some(row(flag, help)),
                _ => None,
            });
            text += &section(group.name, "meaning", honoured);
        }
        let ignored = flags::all().filter_map(|flag| match flag.action {
            FlagEffect::Ignored(why) => Some(row(flag, why)),
            _ => None,
        });
        text += &section("Accepted without effect", "why another value only causes a warning", ignored);
        let refused = flags::all().filter_map(|flag| match flag.action {
            FlagEffect::Refused(why) => Some(row(flag, why)),
            _ => None,
        });
        text += &section("Refused", "why another value stops the start", refused);
        text + &deprecated()
    }

    fn section(title: &str, last_column: &str, rows: impl Iterator<Item = String>) -> String {
        let rows: String = rows.collect();
        if rows.is_empty() {
            return rows;
        }
        format!("\n## {title}\n\n| flag | default | {last_column} |\n| --- | --- | --- |\n{rows}")
    }

    fn row(flag: &Flag, note: &str) -> String {
        let default = if flag.default.is_empty() { String::new() } else { format!("`{}`", flag.default) };
        format!("| `--{}` | {} | {note} |\n", flag.name, default.replace('|', "\\|"))
    }

    /// The table of deprecated flags; those with the same note share a row.
    fn deprecated() -> String {
        let title = "\n## Deprecated flags of etcd 3.3 to 3.6\n\nEach acts like its successor, with a warning at start. As in etcd 3.6, it overrides \
                 the successor when both are set.\n\n| deprecated | successor |\n| --- | --- |\n";
        let mut rows: Vec<(Vec<String>, String)> = Vec::new();
        for flag in flags::OLD {
            let new = match flag.action {
                FlagEffect::Replaced(Successor::Flag(new)) => format!("`--{new}`"),
                FlagEffect::Replaced(Successor::Gate(gate)) => {
                    format!("`--feature-gates={gate}=true` or `false`")
                }
                FlagEffect::Replaced(Successor::Value(new, value)) => format!("`--{new}={value}`"),
                FlagEffect::Refused(why) => {
                    format!("none; refused when set to anything but `{}`: {why}", flag.default)
                }
                FlagEffect::Ignored(why) | FlagEffect::Honoured(why) => format!("none, and no effect: {why}"),
            };
            match rows.last_mut().filter(|(_, last)| *last == new) {
                Some((names, _)) => names.push(format!("`--{}`", flag.name)),
                None => rows.push((vec![format!("`--{}`", flag.name)], new)),
            }
        }
        let rows = rows.iter().map(|(names, new)| format!("| {} | {new} |\n", names.join(", ")));
        title.to_owned() + &rows.collect::<String>()
    }

    #[test]
    fn flags_document_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/flags.md");
        if std::env::var_os("DECKLOG_WRITE_DOCS").is_some() {
            std::fs::write(path, markdown()).expect("written");
        }
        let written = std::fs::read_to_string(path).expect("docs/flags.md is there");
        assert!(
            written == markdown(),
            "write it again: DECKLOG_WRITE_DOCS=1 cargo test --lib flags_document"
        );
    }
}
