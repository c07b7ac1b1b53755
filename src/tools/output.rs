//! The flag `-w` of Decklog's own commands: a report is text for people, or JSON for programs.

use clap::{Args, ValueEnum};
use serde_json::Value;

// `ETCDCTL_WRITE_OUT` is not read: it may name a format that only etcdctl has, and scripts that set it expect text here.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct OutputArguments {
    /// Output format.
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value = "simple")]
    write_out: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    #[value(alias = "table")]
    Simple,
    Json,
}

impl OutputArguments {
    pub(crate) fn is_json(self) -> bool {
        self.write_out == Format::Json
    }

    /// The chosen form of a report. JSON takes one line.
    pub(crate) fn render(self, text: impl FnOnce() -> String, json: impl FnOnce() -> Value) -> String {
        if self.is_json() { format!("{}\n", json()) } else { text() }
    }
}

#[cfg(test)]
mod golden_tests;
