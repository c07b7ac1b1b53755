//! Reads the configuration file, which is YAML or JSON with keys named like the flags. A duration is a number of
//! nanoseconds, as in etcd, or a text such as `10s`. Unknown keys are rejected, whereas etcd ignores them and so hides
//! typos.

use std::time::Duration;

use encoding_rs::UTF_8;

use super::document::{self, DocumentEntry, DocumentNode};
use super::flags::{self, Kind};
use super::number::{self, NumberError};
use super::setting::Setting;
use super::values::Values;
use super::{Error, duration, hint, tls};

/// The file's nested blocks, each with the prefix that turns its keys into flag names.
const BLOCKS: [(&str, &str); 3] =
    [("client-transport-security", ""), ("peer-transport-security", "peer-"), ("socket-options", "socket-")];
/// Keys in the file's nested blocks that are not named like their flag. Each pair is the key with its block's prefix,
/// and the flag's name.
const RENAMED: [(&str, &str); 4] = [
    ("allowed-cn", "client-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
];
/// A unitless duration below this value causes a warning, because the user most likely meant seconds and not
/// nanoseconds.
const MIN_PLAUSIBLE_DURATION: Duration = Duration::from_millis(1);
const DISCOVERY_BLOCK: &str = "discovery-config";

/// # Errors
/// When the file cannot be read or parsed, or has an unknown key, an invalid value or conflicting keys,
/// or lacks an access restriction that is set outside it.
pub fn read(path: &str, mut others_given: Values) -> Result<Values, Error> {
    let text = decode(&std::fs::read(path).map_err(Error::Unreadable)?)?;
    let entries =
        document::read(&text).map_err(|fault| Error::Text { line: fault.line, what: fault.what })?;
    let mut read = Reader { values: Values::for_file(), text: &text };
    // Nested blocks are processed last, so that `set_block` can detect conflicts with all top-level keys.
    let (blocks, keys): (Vec<_>, Vec<_>) =
        entries.iter().partition(|entry| matches!(entry.value, DocumentNode::Block(_)));
    for entry in keys.into_iter().chain(blocks) {
        match (&entry.value, BLOCKS.iter().find(|(block, _)| *block == entry.key)) {
            (DocumentNode::Block(inner), Some((_, prefix))) => read.set_block(prefix, inner)?,
            (DocumentNode::Block(inner), None) if entry.key == DISCOVERY_BLOCK => {
                read.set_discovery(inner)?
            }
            _ => read.set(&entry.key, entry)?,
        }
    }
    let mut values = read.values;
    if entries.is_empty() {
        values.warnings.push(format!("--config-file {path} has no settings, so the defaults are used"));
        values.default_dir_doubt = Some("it has no settings".to_owned());
    }
    values.take_from(&mut others_given, flags::overrides_file);
    values.warnings.append(&mut others_given.warnings);
    let ignored = others_given.settings().join(", ");
    if !ignored.is_empty() {
        let warning = format!("--config-file {path} is set, so all other etcd flags are ignored: {ignored}");
        values.warnings.insert(0, warning);
    }
    values.normalize()?;
    tls::check_ignored_by_file(&values, &others_given)?;
    if !values.is_given("data-dir") && others_given.is_given("data-dir") {
        let setting = others_given.setting("data-dir");
        values.default_dir_doubt = Some(format!("{setting} is ignored when a file is used"));
    }
    Ok(values)
}

/// Decodes the file as UTF-8, or as UTF-16 if it has that byte order mark, as etcd does.
fn decode(bytes: &[u8]) -> Result<String, Error> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // UTF-16 without a byte order mark can pass as UTF-8, but contains NUL bytes.
    if is_malformed || text.contains('\0') {
        let line = (1..).zip(text.lines()).find(|(_, line)| line.contains(['\0', '\u{fffd}']));
        let what = "the file is not UTF-8: save it in that encoding".to_owned();
        return Err(Error::Text { line: line.map(|(number, _)| number), what });
    }
    Ok(text.into_owned())
}

struct Reader<'a> {
    values: Values,
    text: &'a str,
}

impl Reader<'_> {
    /// Sets the flag `name` to the value of a key. A key without a value is skipped.
    fn set(&mut self, name: &str, DocumentEntry { key, line, value }: &DocumentEntry) -> Result<(), Error> {
        if matches!(value, DocumentNode::Null) {
            return Ok(());
        }
        let fault = |what| Error::Text { line: Some(*line), what };
        // As in etcd, keys are case-insensitive.
        let Some(flag) = flags::find(name).or_else(|| flags::find(&name.to_ascii_lowercase())) else {
            return Err(fault(hint::unknown_key(key)));
        };
        let Some(text) = self.text_of(flag.kind, value) else {
            return Err(fault(format!("{key:?} takes one value")));
        };
        if let DocumentNode::List(names) = value
            && flag.name.ends_with("allowed-cn")
            && text.split(',').count() > names.len().max(1)
        {
            return Err(fault(format!(
                "a name in {key:?} contains a comma, which Decklog treats as a separator: use \
                 allowed-hostname or a different Common Name"
            )));
        }
        if text.is_empty() && flag.kind != Kind::Text {
            return Ok(());
        }
        let time = duration::parse(&text).filter(|time| !time.is_zero() && *time < MIN_PLAUSIBLE_DURATION);
        if flag.kind == Kind::Duration && matches!(value, DocumentNode::Plain(_)) && time.is_some() {
            let warning = format!("{key} is {text}: a number without a unit is nanoseconds, as in etcd");
            self.values.warnings.push(warning);
        }
        self.values.set(flag.name, text, Setting::key(key, Some(*line)))
    }

    /// Sets the flags for the keys of one nested block, such as `peer-transport-security`. Keys that are false or empty
    /// are skipped, even if no such flag exists, because those values are the defaults.
    fn set_block(&mut self, prefix: &str, entries: &[DocumentEntry]) -> Result<(), Error> {
        for entry in entries {
            let name = format!("{prefix}{}", entry.key.to_ascii_lowercase());
            let name = RENAMED.iter().find(|(key, _)| *key == name).map_or(name.as_str(), |(_, flag)| flag);
            // Reject a flag that has one value in this nested block and another elsewhere in the file. Either value may
            // be the one that restricts access, so choosing one could admit unauthorized clients.
            if let Some(flag) = flags::find(name).filter(|_| self.values.is_given(name))
                && !matches!(entry.value, DocumentNode::Null)
                && self.text_of(flag.kind, &entry.value).as_deref() != Some(self.values.text(flag.name))
            {
                let what =
                    format!("{name} has a different value outside this block: set it only in the block");
                return Err(Error::Text { line: Some(entry.line), what });
            }
            if matches!(self.text_of(Kind::Text, &entry.value).as_deref(), Some("" | "false")) {
                continue;
            }
            if name == "skip-client-san-verification" {
                self.ignore(
                    entry,
                    "client addresses are never checked; for peers, set it in peer-transport-security",
                );
            } else {
                self.set(name, entry)?;
            }
        }
        Ok(())
    }

    /// Sets the discovery flags from the `discovery-config` block. Its keys may be nested, and may lack the flags'
    /// `discovery-` prefix.
    fn set_discovery(&mut self, entries: &[DocumentEntry]) -> Result<(), Error> {
        for entry in entries {
            let key = entry.key.strip_prefix("discovery-").unwrap_or(&entry.key);
            let name = format!("discovery-{}", if key == "username" { "user" } else { key });
            match &entry.value {
                DocumentNode::Block(inner) => self.set_discovery(inner)?,
                _ if flags::find(&name).is_some() => self.set(&name, entry)?,
                value if matches!(self.text_of(Kind::Text, value).as_deref(), Some("" | "false" | "0")) => {}
                _ => self.ignore(entry, "discovery has no such setting"),
            }
        }
        Ok(())
    }

    fn ignore(&mut self, DocumentEntry { key, line, .. }: &DocumentEntry, why: &str) {
        self.values.warnings.push(format!("{key:?} on line {line} has no effect: {why}"));
    }

    /// Converts a value to the text that a flag of this kind accepts. Returns `None` for a block, or for a list where
    /// the flag takes a single value.
    fn text_of(&self, kind: Kind, value: &DocumentNode) -> Option<String> {
        let (text, is_plain) = match value {
            DocumentNode::Null => return Some(String::new()),
            DocumentNode::Plain(range) => (self.text.get(range.clone())?, true),
            DocumentNode::Text(text) => (text.as_str(), false),
            DocumentNode::List(list) if matches!(kind, Kind::Text | Kind::Urls) => {
                let texts: Option<Vec<_>> = list.iter().map(|node| self.text_of(kind, node)).collect();
                return texts.map(|texts| texts.join(","));
            }
            DocumentNode::List(_) | DocumentNode::Block(_) => return None,
        };
        Some(match kind {
            Kind::Bool => match text.to_ascii_lowercase().as_str() {
                "y" | "yes" | "on" => "true".to_owned(),
                "n" | "no" | "off" => "false".to_owned(),
                _ => text.to_owned(),
            },
            Kind::Duration if is_plain => match normalize_integer(text) {
                number if number.bytes().all(|byte| byte.is_ascii_digit()) => format!("{number}ns"),
                text => text,
            },
            Kind::Unsigned | Kind::Signed if is_plain => normalize_integer(text),
            _ => text.to_owned(),
        })
    }
}

/// Rewrites an integer in plain decimal digits, because YAML also allows forms such as `1e3` and `100.0`. Any other
/// text is returned unchanged.
fn normalize_integer(text: &str) -> String {
    /// Above about 2^53, an `f64` cannot represent every integer.
    const MAX_EXACT: f64 = 9e15;
    match (number::parse(text), text.parse::<f64>()) {
        (Ok(number), _) => number.to_string(),
        (Err(NumberError::NotANumber), Ok(float)) if float.fract() == 0.0 && float.abs() < MAX_EXACT => {
            format!("{float:.0}")
        }
        _ => text.to_owned(),
    }
}
