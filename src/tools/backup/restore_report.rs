//! The lines that `decklog restore` prints while it works. As JSON, each is an object with a `kind`.

use base64::prelude::{BASE64_STANDARD, Engine};
use clap::Args;
use serde_json::{Value, json};

use super::{say, shown};
use crate::tools::output::OutputArguments;

#[derive(Args, Clone, Copy)]
pub(super) struct RestoreReport {
    #[command(flatten)]
    output: OutputArguments,
}

impl RestoreReport {
    /// `fields` is an object.
    pub fn line(self, kind: &str, text: &str, mut fields: Value) {
        if !self.output.is_json() {
            return say(text);
        }
        (fields["kind"], fields["text"]) = (json!(kind), json!(text));
        say(&fields.to_string());
    }

    pub fn note(self, text: &str) {
        self.line("note", text, json!({}));
    }

    pub fn key(self, fate: &str, key: &[u8], cause: Option<&str>) {
        let text =
            format!("{fate:20}  {}{}", shown(key), cause.map(|it| format!(": {it}")).unwrap_or_default());
        let (name, exact) = (String::from_utf8_lossy(key), BASE64_STANDARD.encode(key));
        self.line("key", &text, json!({ "fate": fate, "key": name, "key_base64": exact }));
    }
}
