//! The lines that `decklog restore` prints while it works. With JSON output, each line is an object with a `kind`
//! field.

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Args;
use serde_json::{Value, json};

use super::{escape_bytes, print_line};
use crate::tools::output::OutputArguments;
use crate::tools::terminal;

#[derive(Args, Clone, Copy)]
pub(super) struct RestoreReport {
    #[command(flatten)]
    output: OutputArguments,
    /// Whether standard output carries manifests, so that the report must go to standard error.
    #[arg(skip)]
    pub uses_stderr: bool,
}

impl RestoreReport {
    /// Prints `text`, or with JSON output, prints the object `fields` with `kind` and `text` added.
    pub fn line(self, kind: &str, text: &str, mut fields: Value) {
        let print_line = if self.uses_stderr { terminal::print_stderr } else { print_line };
        if !self.output.is_json() {
            return print_line(text);
        }
        (fields["kind"], fields["text"]) = (json!(kind), json!(text));
        print_line(&fields.to_string());
    }

    pub fn note(self, text: &str) {
        self.line("note", text, json!({}));
    }

    pub fn key(self, status: &str, key: &[u8], cause: Option<&str>) {
        let text = format!(
            "{status:20}  {}{}",
            escape_bytes(key),
            cause.map(|cause| format!(": {cause}")).unwrap_or_default()
        );
        let (name, exact) = (String::from_utf8_lossy(key), BASE64_STANDARD.encode(key));
        self.line("key", &text, json!({ "fate": status, "key": name, "key_base64": exact }));
    }
}
