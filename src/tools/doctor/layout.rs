//! Formats the report of `decklog doctor` for its output device: wraps text to the terminal's width, and adds colour.

use std::io::{self, IsTerminal};

use clap::builder::styling::Style;

use crate::net::client::printable;

/// The line width for files and pipes, and the maximum for terminals, because longer lines are hard to read.
const MAX_COLUMNS: usize = 100;
/// On terminals narrower than this, a finding's text gets a small indent instead of being aligned with its heading.
const NARROW_COLUMNS: usize = 70;

#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub columns: usize,
    pub has_colour: bool,
}

impl Layout {
    pub const PLAIN: Self = Self { columns: MAX_COLUMNS, has_colour: false };

    pub fn for_stdout() -> Self {
        if !io::stdout().is_terminal() {
            return Self::PLAIN;
        }
        // A serial console or a newly started container reports a width of 0.
        let columns = rustix::termios::tcgetwinsize(io::stdout()).map_or(0, |size| usize::from(size.ws_col));
        let variable = |name| std::env::var_os(name).unwrap_or_default();
        Self {
            columns: if columns == 0 { 80 } else { columns.min(MAX_COLUMNS) },
            has_colour: variable("NO_COLOR").is_empty() && variable("TERM") != "dumb",
        }
    }

    pub fn styled(self, style: Style, text: &str) -> String {
        if self.has_colour { format!("{style}{text}{style:#}") } else { text.to_owned() }
    }

    /// Returns the indent for text below a heading that starts at `column`.
    pub fn indent_below(self, column: usize) -> usize {
        if self.columns < NARROW_COLUMNS { 2 } else { column }
    }

    /// Wraps `text` at word boundaries. A command in backticks stays on one line, so that it can be copied. A command
    /// that is too long for one line is split with the shell's backslash continuation.
    pub fn wrapped(self, indent: usize, text: &str) -> String {
        let available = self.columns.saturating_sub(indent);
        let text = printable(text);
        let mut lines: Vec<String> = Vec::new();
        for word in words(&text, '`') {
            match lines.last_mut() {
                Some(line) if width(line) + width(word) < available => *line += &format!(" {word}"),
                _ if width(word) > available && word.starts_with('`') => {
                    lines.extend(split_command(word, available))
                }
                _ => lines.push(word.to_owned()),
            }
        }
        lines.iter().map(|line| format!("{:indent$}{line}\n", "")).collect()
    }
}

fn split_command(command: &str, available: usize) -> Vec<String> {
    const NEXT_LINE: &str = " \\";
    let mut lines: Vec<String> = Vec::new();
    for word in words(command, '\'') {
        match lines.last_mut() {
            Some(line) if width(line) + width(word) + NEXT_LINE.len() < available => {
                *line += &format!(" {word}")
            }
            Some(line) => {
                *line += NEXT_LINE;
                lines.push(word.to_owned());
            }
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Splits `text` at spaces, except inside a pair of `quote` characters.
fn words(text: &str, quote: char) -> impl Iterator<Item = &str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let is_break = move |character: char| {
        is_quoted ^= character == quote && !is_escaped;
        is_escaped = character == '\\' && !is_quoted;
        character == ' ' && !is_quoted
    };
    text.split(is_break).filter(|word| !word.is_empty())
}

fn width(text: &str) -> usize {
    text.chars().count()
}
