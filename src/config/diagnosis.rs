//! Explains why a configuration file cannot be parsed. The YAML parser often reports a line after the actual mistake,
//! and uses its own jargon, so this module looks for common mistakes first.

use super::document::DocumentError;
use super::{flags, hint};

/// Turns a YAML parser error into a message for the user.
pub fn explain(text: &str, error: &serde_saphyr::Error) -> DocumentError {
    let error = error.without_snippet();
    let reported = error.location().and_then(|location| u32::try_from(location.line()).ok());
    find_mistake(text, reported).or_else(|| wrong_column(text, reported?)).unwrap_or_else(|| {
        let message = error.to_string();
        let message = message.lines().next().unwrap_or_default();
        let what = message.rsplit_once(" at line ").map_or(message, |(what, _position)| what);
        DocumentError { line: reported, what: what.to_owned() }
    })
}

/// Returns the first common mistake in `text`, searching up to the line after the one that the parser reported.
pub fn find_mistake(text: &str, reported: Option<u32>) -> Option<DocumentError> {
    let last = reported.map_or(u32::MAX, |line| line.saturating_add(1));
    let is_json = text.trim_start().starts_with('{');
    (1..=last).zip(text.lines()).find_map(|(number, line)| {
        let content = line.trim_start();
        let has_tab = || line[..line.len() - content.len()].contains('\t') && content.contains(':');
        let what = match content {
            _ if content.starts_with("//") => "a comment begins with #".to_owned(),
            _ if content.starts_with("```") => "``` is Markdown syntax: remove the line".to_owned(),
            _ if is_json || content.starts_with('#') => return None,
            _ if has_tab() => "the line is indented with a tab: YAML needs spaces".to_owned(),
            _ => mistake_after_key(content)?,
        };
        Some(DocumentError::at(number, what))
    })
}

fn mistake_after_key(content: &str) -> Option<String> {
    let end = content.find([':', '='])?;
    let (key, rest) = (content[..end].trim_end(), &content[end + 1..]);
    let flag = flags::find(&hint::normalized(key))?.name;
    if content[end..].starts_with('=') {
        return Some(format!("write \"{flag}: value\", not \"{key}=value\""));
    }
    match rest.chars().next()? {
        ' ' | '\t' => {
            let value = rest.split(" #").next().unwrap_or_default().trim();
            let needs_quotes = value.contains(": ") && !value.starts_with(['"', '\'', '{', '[']);
            needs_quotes.then(|| "a value that contains \": \" needs quotes".to_owned())
        }
        space if space.is_whitespace() => {
            Some(format!("\"{key}:\" is followed by a no-break space: replace it with an ordinary space"))
        }
        _ => Some(format!("a space is missing after \"{key}:\"")),
    }
}

/// Returns an error if the line that the YAML parser reported has a key that is indented differently from the file's
/// first key.
fn wrong_column(text: &str, reported: u32) -> Option<DocumentError> {
    let column = |line: &str| 1 + line.len() - line.trim_start().len();
    let is_key =
        |line: &str| flags::find(&hint::normalized(line.split(':').next().unwrap_or_default())).is_some();
    let first = column(text.lines().find(|line| is_key(line))?);
    let (_, line) = (1..).zip(text.lines()).find(|(number, _)| *number == reported)?;
    let what =
        format!("the key begins in column {}, but the first key in column {first}: align them", column(line));
    (is_key(line) && column(line) != first).then(|| DocumentError::at(reported, what))
}
