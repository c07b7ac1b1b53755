//! Formats a log line, either as a JSON object with etcd's field names or as text for a console. Values are escaped, so
//! none can split the line.

use std::fmt::{self, Write};
use std::io;

use tracing::field::{Field, Visit};
use tracing::{Event, Level};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use super::queue::LossReport;

/// The initial capacity of a line's buffer, which holds most lines without reallocating.
const USUAL_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineFormat {
    Json,
    Console,
}

/// The level of a log line, and the source location that emitted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub level: Level,
    pub module: &'static str,
    pub line: u32,
}

impl LineFormat {
    /// Formats an event as a line, including the trailing newline.
    pub fn event(self, origin: Origin, event: &Event<'_>) -> String {
        let mut line = Line::begin(self, origin);
        if event.metadata().fields().field("message").is_none() {
            // Always emit `msg`, because tools that parse etcd's logs rely on that field.
            line.text("message", format_args!(""));
        }
        event.record(&mut line);
        line.end()
    }
}

impl LossReport for LineFormat {
    fn gap(&self, origin: Origin, lines: u64) -> String {
        let mut line = Line::begin(*self, origin);
        line.text("message", format_args!("log lines are missing here: this output was too slow, or failed"));
        line.plain("lines", lines);
        line.end()
    }

    /// Does nothing, because a failing log output has nowhere to report its own failure.
    fn failure(&self, _: &io::Error) {}
}

/// Escapes control characters, so that a string can neither split its log line nor control a terminal.
pub fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    put(&mut Escape { text: &mut escaped, in_json: false }, format_args!("{text}"));
    escaped
}

/// A log line that is being built, field by field.
struct Line {
    format: LineFormat,
    text: String,
}

impl Line {
    fn begin(format: LineFormat, origin: Origin) -> Self {
        let Origin { level, module, line } = origin;
        let mut text = String::with_capacity(USUAL_BYTES);
        let time = |text: &mut String| SystemTime.format_time(&mut Writer::new(text)).unwrap_or_default();
        match format {
            LineFormat::Json => {
                let level = match level {
                    Level::ERROR => "error",
                    Level::WARN => "warn",
                    Level::INFO => "info",
                    _ => "debug",
                };
                put(&mut text, format_args!("{{\"level\":\"{level}\",\"ts\":\""));
                time(&mut text);
                put(&mut text, format_args!("\",\"caller\":\"{module}:{line}\""));
            }
            LineFormat::Console => {
                time(&mut text);
                put(&mut text, format_args!(" {level:>5} {module}:"));
            }
        }
        Self { format, text }
    }

    fn end(mut self) -> String {
        self.text.push_str(if self.format == LineFormat::Json { "}\n" } else { "\n" });
        self.text
    }

    fn name(&mut self, field: &str) {
        match (self.format, field) {
            (LineFormat::Json, "message") => self.text.push_str(",\"msg\":"),
            (LineFormat::Json, name) => put(&mut self.text, format_args!(",\"{name}\":")),
            (LineFormat::Console, "message") => self.text.push(' '),
            (LineFormat::Console, name) => put(&mut self.text, format_args!(" {name}=")),
        }
    }

    fn text(&mut self, field: &str, value: fmt::Arguments<'_>) {
        self.name(field);
        let in_json = self.format == LineFormat::Json;
        let quote = if in_json { "\"" } else { "" };
        self.text.push_str(quote);
        put(&mut Escape { text: &mut self.text, in_json }, value);
        self.text.push_str(quote);
    }

    /// Appends a field whose value needs neither quotes nor escaping.
    fn plain(&mut self, field: &str, value: impl fmt::Display) {
        self.name(field);
        put(&mut self.text, format_args!("{value}"));
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.text(field.name(), format_args!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        // In the console format, quote string fields to show where they end.
        if self.format == LineFormat::Json || field.name() == "message" {
            self.text(field.name(), format_args!("{value}"));
        } else {
            self.text(field.name(), format_args!("{value:?}"));
        }
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.plain(field.name(), value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.plain(field.name(), value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.plain(field.name(), value);
    }
}

struct Escape<'a> {
    text: &'a mut String,
    /// Whether quotes and backslashes are escaped in addition to control characters.
    in_json: bool,
}

impl Write for Escape<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            match character {
                '"' | '\\' if self.in_json => self.text.extend(['\\', character]),
                '\n' => self.text.push_str("\\n"),
                '\t' => self.text.push_str("\\t"),
                _ if character.is_control() => write!(self.text, "\\u{:04x}", u32::from(character))?,
                _ => self.text.push(character),
            }
        }
        Ok(())
    }
}

/// Appends a formatted value. An error can only come from the value's own formatting, and leaves the value truncated.
fn put(text: &mut impl Write, value: fmt::Arguments<'_>) {
    text.write_fmt(value).unwrap_or_default();
}
