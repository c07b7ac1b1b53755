//! The `-w` flag of Decklog's own commands, which selects text or JSON output.

use clap::{Args, ValueEnum};
use serde_json::Value;

// `ETCDCTL_WRITE_OUT` is ignored, because it may specify a format that only etcdctl supports, and scripts that set it
// expect text from Decklog's own commands.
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

    /// Renders a report in the selected format. JSON is printed as a single line.
    pub(crate) fn render(self, text: impl FnOnce() -> String, json: impl FnOnce() -> Value) -> String {
        if self.is_json() { format!("{}\n", json()) } else { text() }
    }
}

#[cfg(test)]
mod golden_tests;
