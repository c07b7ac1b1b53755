//! `get -w yaml`, which prints each pair as a YAML document: a Kubernetes object whole, and any other value with its key.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;

use super::failure::{CtlResult, Exit, ExitWith, FAILED};
use super::output::Output;
use crate::base::prefix::printable;
use crate::kubernetes::{self, EncryptionKeys, Object};
use crate::tools::terminal;
use crate::wire::{EncodedKeyValue, KeyValue};

/// Prints all pairs. Fails afterwards if one is an object that could not be decoded completely.
pub(super) fn print_pairs(pairs: &[EncodedKeyValue], keys: &EncryptionKeys) -> CtlResult {
    let mut output = Output::default();
    let rendered = render_pairs(pairs, keys, &mut output);
    output.flush().and(rendered)
}

fn render_pairs(pairs: &[EncodedKeyValue], keys: &EncryptionKeys, output: &mut Output) -> CtlResult {
    let mut failures = 0;
    for (index, pair) in pairs.iter().enumerate() {
        let pair = pair.decode()?;
        let (document, problem) = match object_document(&pair, keys) {
            Ok(Some(decoded)) => decoded,
            other => (kubernetes::to_yaml(&plain_document(&pair)).exit_with(FAILED)?, other.err()),
        };
        if index > 0 {
            output.bytes.extend_from_slice(b"---\n");
        }
        output.bytes.extend_from_slice(document.as_bytes());
        // A problem goes to standard error, and must appear after its document on a terminal.
        if problem.is_some() || output.is_full() {
            output.flush()?;
        }
        if let Some(problem) = problem {
            terminal::print_stderr(&format!("{}: {problem}", printable(&pair.key)));
            failures += 1;
        }
    }
    match failures {
        0 => Ok(()),
        _ => Err(Exit::new(FAILED, format!("objects that could not be decoded completely: {failures}"))),
    }
}

/// Returns the YAML of a Kubernetes object with its flaw, or `None` for another value.
fn object_document(
    pair: &KeyValue,
    keys: &EncryptionKeys,
) -> Result<Option<(String, Option<kubernetes::Error>)>, kubernetes::Error> {
    let Some(object) = Object::decode(pair, keys)? else { return Ok(None) };
    Ok(Some((kubernetes::to_yaml(object.tree())?, object.flaw().cloned())))
}

fn plain_document(pair: &KeyValue) -> Value {
    let field = |name: &str, bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => (name.to_owned(), text.to_owned()),
        _ => (format!("{name}_base64"), BASE64_STANDARD.encode(bytes)),
    };
    [field("key", &pair.key), field("value", &pair.value)].into_iter().collect()
}
