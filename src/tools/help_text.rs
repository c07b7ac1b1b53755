//! Formatting shared by the `--help` texts of all commands.

/// Formats the "Examples" section that ends a command's help. `tests/system/commands/help.rs` checks that each line
/// parses.
pub(super) fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  {}", lines.join("\n  "))
}
