//! Formatting shared by the `--help` texts of all commands.

/// The last section of a command's help. `tests/system/commands/help.rs` checks that each line parses.
pub(super) fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  {}", lines.join("\n  "))
}
