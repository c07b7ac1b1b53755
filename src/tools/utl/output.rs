//! etcdutl's output formats. Each result is a short list of named fields.

use serde_json::Value;

use super::Error;
use crate::tools::table;

#[derive(Clone, Copy)]
pub(super) enum UtlOutputFormat {
    Fields,
    Json,
    Simple,
    Table,
}

/// One named value in a command's result, such as a hash or a revision.
pub(super) struct OutputField {
    /// The field's names in the `fields`, `json` and `table` output formats, in that order.
    names: [&'static str; 3],
    value: Value,
    /// The human-readable value, for the `simple` and `table` output formats.
    text: String,
}

impl OutputField {
    pub fn new(names: [&'static str; 3], value: impl Into<Value>) -> Self {
        let value = value.into();
        Self { names, text: plain(&value), value }
    }

    pub fn shown_as(self, text: String) -> Self {
        Self { text, ..self }
    }
}

impl UtlOutputFormat {
    pub fn from_name(name: &str) -> Result<Self, Error> {
        match name {
            "fields" => Ok(Self::Fields),
            "json" => Ok(Self::Json),
            "simple" => Ok(Self::Simple),
            "table" => Ok(Self::Table),
            "protobuf" => Err(Error::Protobuf),
            _ => Err(Error::Output),
        }
    }

    pub fn render(self, fields: &[OutputField]) -> String {
        let each = |text: fn(&OutputField) -> String| fields.iter().map(text).collect::<Vec<_>>();
        match self {
            Self::Fields => {
                each(|field| format!("{:?} : {}\n", field.names[0], plain(&field.value))).concat()
            }
            Self::Json => {
                format!("{{{}}}\n", each(|field| format!("{:?}:{}", field.names[1], field.value)).join(","))
            }
            Self::Simple => each(|field| field.text.clone()).join(", ") + "\n",
            Self::Table => {
                let headers: Vec<_> = fields.iter().map(|field| field.names[2]).collect();
                table::render(&headers, &[each(|field| field.text.clone())])
            }
        }
    }
}

/// Formats a JSON value, without quotes if it is a string.
fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
