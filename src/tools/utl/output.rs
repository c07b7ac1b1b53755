//! The output formats. Each result is a short list of named figures.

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

/// One figure of a result.
pub(super) struct Figure {
    /// Its names in the formats `fields`, `json` and `table`.
    names: [&'static str; 3],
    value: Value,
    /// The value for people, in the formats `simple` and `table`.
    text: String,
}

impl Figure {
    pub fn new(names: [&'static str; 3], value: impl Into<Value>) -> Self {
        let value = value.into();
        Self { names, text: plain(&value), value }
    }

    pub fn shown_as(self, text: String) -> Self {
        Self { text, ..self }
    }
}

impl UtlOutputFormat {
    pub fn named(name: &str) -> Result<Self, Error> {
        match name {
            "fields" => Ok(Self::Fields),
            "json" => Ok(Self::Json),
            "simple" => Ok(Self::Simple),
            "table" => Ok(Self::Table),
            "protobuf" => Err(Error::Protobuf),
            _ => Err(Error::Output),
        }
    }

    pub fn render(self, figures: &[Figure]) -> String {
        let each = |text: fn(&Figure) -> String| figures.iter().map(text).collect::<Vec<_>>();
        match self {
            Self::Fields => {
                each(|figure| format!("{:?} : {}\n", figure.names[0], plain(&figure.value))).concat()
            }
            Self::Json => format!(
                "{{{}}}\n",
                each(|figure| format!("{:?}:{}", figure.names[1], figure.value)).join(",")
            ),
            Self::Simple => each(|figure| figure.text.clone()).join(", ") + "\n",
            Self::Table => {
                let heads: Vec<_> = figures.iter().map(|figure| figure.names[2]).collect();
                table::render(&heads, &[each(|figure| figure.text.clone())])
            }
        }
    }
}

/// A value without quotes.
fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
