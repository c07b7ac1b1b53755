//! Prints command results. A command supplies a renderer for each output format that it supports, and only the one for
//! the selected format runs.

use std::iter;

use super::failure::{BAD_FEATURE, CtlResult, Exit};
use super::fields::FieldLines;
use super::json::GoJson;
use super::output::Output;
use crate::net::client::NamedMessage;
use crate::tools::table;
use crate::wire::EncodedKeyValue;
use crate::wire::json::{Dialect, MessageType};

pub(super) const UNKNOWN_FORMAT: &str = "unsupported output format";
const FORMATS: [(&str, OutputFormat); 6] = [
    ("simple", OutputFormat::Simple),
    ("json", OutputFormat::Json),
    ("fields", OutputFormat::Fields),
    ("table", OutputFormat::Table),
    ("protobuf", OutputFormat::Protobuf),
    ("yaml", OutputFormat::Yaml),
];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum OutputFormat {
    Simple,
    Json,
    Fields,
    Table,
    Protobuf,
    Yaml,
}

#[derive(Clone, Copy)]
pub(super) struct Printer {
    pub(super) format: OutputFormat,
    pub(super) hex: bool,
    name: &'static str,
}

/// Builds the output of one result in the selected format. If several renderers are given for that format, the first one
/// wins. A long output is partly printed by its renderer.
#[must_use]
pub(super) struct OutputBuilder {
    printer: Printer,
    rendered: Option<Output>,
}

/// The output of keys and values in the `simple` format. It is not a `String`, because they may contain any bytes.
pub(super) struct SimpleLines {
    output: Output,
    hex: bool,
}

impl Printer {
    pub(super) fn new(name: &str, hex: bool) -> CtlResult<Self> {
        let found = FORMATS.into_iter().find(|(known, _)| *known == name);
        let (name, format) = found.ok_or_else(|| Exit::new(BAD_FEATURE, UNKNOWN_FORMAT))?;
        Ok(Self { format, hex, name })
    }

    pub(super) fn output(self) -> OutputBuilder {
        OutputBuilder { printer: self, rendered: None }
    }

    /// Returns an output builder that already supports the `json` and `protobuf` formats for this response.
    pub(super) fn message<M: NamedMessage>(self, response: &M) -> OutputBuilder {
        self.encoded(M::NAME, iter::once_with(|| response.encode_to_vec()))
    }

    /// Returns an output builder that already supports the `json` and `protobuf` formats for an encoded message of the
    /// type `name`. Each of its parts ends at the end of a field.
    pub(super) fn encoded(self, name: &str, mut parts: impl Iterator<Item = Vec<u8>>) -> OutputBuilder {
        let output = self.output().json(|out| out.encoded(MessageType::named(name), Dialect::Go, &mut parts));
        output.raw(OutputFormat::Protobuf, parts)
    }
}

impl OutputBuilder {
    fn render_if_selected(mut self, format: OutputFormat, render: impl FnOnce() -> Output) -> Self {
        if self.printer.format == format {
            self.rendered.get_or_insert_with(render);
        }
        self
    }

    fn raw(self, format: OutputFormat, parts: impl Iterator<Item = Vec<u8>>) -> Self {
        self.render_if_selected(format, || {
            let mut output = Output::default();
            for part in parts {
                output.bytes.extend(part);
                output.print_if_full();
            }
            output
        })
    }

    /// Sets the output for the `simple` format to a single line.
    pub(super) fn line(self, line: impl Into<Vec<u8>>) -> Self {
        self.lines([line.into()])
    }

    pub(super) fn lines(self, lines: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        self.simple(|out| {
            lines.into_iter().for_each(|line| out.line(line));
            Ok(())
        })
    }

    pub(super) fn simple(self, write: impl FnOnce(&mut SimpleLines) -> CtlResult) -> Self {
        let mut lines = SimpleLines { output: Output::default(), hex: self.printer.hex };
        self.render_if_selected(OutputFormat::Simple, || {
            if let Err(failure) = write(&mut lines) {
                lines.output.fail(failure);
            }
            lines.output
        })
    }

    pub(super) fn fields(self, write: impl FnOnce(&mut FieldLines)) -> Self {
        let mut lines = FieldLines::new(self.printer.hex);
        self.render_if_selected(OutputFormat::Fields, || {
            write(&mut lines);
            lines.finish()
        })
    }

    pub(super) fn json(self, write: impl FnOnce(&mut GoJson)) -> Self {
        self.render_if_selected(OutputFormat::Json, || {
            let mut line = GoJson::default();
            write(&mut line);
            line.finish()
        })
    }

    pub(super) fn protobuf(self, message: &impl prost::Message) -> Self {
        self.raw(OutputFormat::Protobuf, iter::once_with(|| message.encode_to_vec()))
    }

    /// Sets the output for the `table` format, and for the `simple` format, which separates the cells with commas.
    pub(super) fn rows(self, columns: &[&str], rows: &[Vec<String>]) -> Self {
        let output = self.lines(rows.iter().map(|row| row.join(", ")));
        output.raw(OutputFormat::Table, iter::once_with(|| table::render(columns, rows).into_bytes()))
    }

    pub(super) fn print(self) -> CtlResult {
        let unsupported =
            || Exit::new(BAD_FEATURE, format!("{} not supported as output format", self.printer.name));
        self.rendered.ok_or_else(unsupported)?.flush()
    }
}

impl SimpleLines {
    pub(super) fn line(&mut self, line: impl AsRef<[u8]>) {
        self.output.bytes.extend_from_slice(line.as_ref());
        self.output.bytes.push(b'\n');
        self.output.print_if_full();
    }

    /// Adds a key or a value as one line, with `\xNN` escapes if `--hex` is set.
    pub(super) fn data(&mut self, bytes: &[u8]) {
        if self.hex {
            let digit = |value: u8| b"0123456789abcdef"[usize::from(value & 15)];
            self.output
                .bytes
                .extend(bytes.iter().flat_map(|byte| [b'\\', b'x', digit(byte >> 4), digit(*byte)]));
            self.line("");
        } else {
            self.line(bytes);
        }
    }

    pub(super) fn pairs<'a>(&mut self, pairs: impl IntoIterator<Item = &'a EncodedKeyValue>) -> CtlResult {
        for pair in pairs {
            let pair = pair.decode()?;
            self.data(&pair.key);
            self.data(&pair.value);
        }
        Ok(())
    }
}
