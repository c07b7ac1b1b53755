//! Prints command results. A command supplies a renderer for each output format that it supports, and only the one for
//! the selected format runs.

use std::io::{self, ErrorKind, Write};

use super::failure::{BAD_FEATURE, CtlResult, Exit, FAILED};
use super::fields::FieldLines;
use super::json;
use crate::net::client::NamedMessage;
use crate::tools::table;
use crate::wire::EncodedKeyValue;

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

/// Builds the output of one result in the selected format. If several renderers are given for that format, the last one
/// wins.
#[must_use]
pub(super) struct OutputBuilder {
    printer: Printer,
    rendered: Option<CtlResult<Vec<u8>>>,
}

/// The output of keys and values in the `simple` format. It is not a `String`, because they may contain any bytes.
pub(super) struct SimpleLines {
    bytes: Vec<u8>,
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
    pub(super) fn message(self, response: &impl NamedMessage) -> OutputBuilder {
        self.output().json(|| json::message(response)).protobuf(response)
    }
}

impl OutputBuilder {
    fn render_if_selected(
        mut self,
        format: OutputFormat,
        render: impl FnOnce() -> CtlResult<Vec<u8>>,
    ) -> Self {
        if self.printer.format == format {
            self.rendered = Some(render());
        }
        self
    }

    /// Sets the output for the `simple` format to a single line.
    pub(super) fn line(self, line: impl Into<Vec<u8>>) -> Self {
        self.render_if_selected(OutputFormat::Simple, || Ok([line.into(), vec![b'\n']].concat()))
    }

    pub(super) fn lines(self, lines: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        self.simple(|out| {
            lines.into_iter().for_each(|line| out.line(line));
            Ok(())
        })
    }

    pub(super) fn simple(self, write: impl FnOnce(&mut SimpleLines) -> CtlResult) -> Self {
        let mut lines = SimpleLines { bytes: Vec::new(), hex: self.printer.hex };
        self.render_if_selected(OutputFormat::Simple, || write(&mut lines).map(|()| lines.bytes))
    }

    pub(super) fn fields(self, write: impl FnOnce(&mut FieldLines)) -> Self {
        let mut lines = FieldLines::new(self.printer.hex);
        self.render_if_selected(OutputFormat::Fields, || {
            write(&mut lines);
            lines.finish()
        })
    }

    pub(super) fn json(self, render: impl FnOnce() -> json::GoJson) -> Self {
        self.render_if_selected(OutputFormat::Json, || Ok(render().into_line()?.into_bytes()))
    }

    pub(super) fn protobuf(self, message: &impl prost::Message) -> Self {
        self.render_if_selected(OutputFormat::Protobuf, || Ok(message.encode_to_vec()))
    }

    /// Sets the output for the `table` format, and for the `simple` format, which separates the cells with commas.
    pub(super) fn rows(self, columns: &[&str], rows: &[Vec<String>]) -> Self {
        let output = self.lines(rows.iter().map(|row| row.join(", ")));
        output.render_if_selected(OutputFormat::Table, || Ok(table::render(columns, rows).into_bytes()))
    }

    pub(super) fn print(self) -> CtlResult {
        let unsupported =
            || Exit::new(BAD_FEATURE, format!("{} not supported as output format", self.printer.name));
        print(self.rendered.ok_or_else(unsupported)??)
    }
}

impl SimpleLines {
    pub(super) fn line(&mut self, line: impl AsRef<[u8]>) {
        self.bytes.extend_from_slice(line.as_ref());
        self.bytes.push(b'\n');
    }

    /// Adds a key or a value as one line, with `\xNN` escapes if `--hex` is set.
    pub(super) fn data(&mut self, bytes: &[u8]) {
        if self.hex {
            self.line(bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>());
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

/// Writes bytes to standard output. If the reader has closed the pipe, as `head` does, the command exits silently with
/// code 0.
pub(super) fn print(bytes: impl AsRef<[u8]>) -> CtlResult {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes.as_ref()).and_then(|()| stdout.flush()).map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Exit::quiet(0),
        _ => Exit::new(FAILED, format!("cannot print: {error}")),
    })
}
