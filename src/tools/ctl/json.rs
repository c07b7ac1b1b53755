//! The `json` output format. It follows Go's encoding of etcd's structs, not protobuf's JSON mapping: numbers are not
//! quoted, and enums are numbers.

use serde::Serialize;

use super::output::Output;
use crate::net::client::NamedMessage;
use crate::wire::json::{self, Dialect, MessageType, ObjectWriter};

/// Writes one line of JSON, value by value.
#[derive(Default)]
pub(super) struct GoJson {
    output: Output,
    /// Whether the next value or name follows another value of the same list or object.
    needs_comma: bool,
}

impl GoJson {
    pub(super) fn finish(mut self) -> Output {
        self.output.bytes.push(b'\n');
        self.output
    }

    /// Writes the name of an object's field. Its value must follow.
    pub(super) fn name(&mut self, name: &str) -> &mut Self {
        self.plain(name).output.bytes.push(b':');
        self.needs_comma = false;
        self
    }

    /// Writes a string, a number or a boolean.
    pub(super) fn plain(&mut self, value: impl Serialize) -> &mut Self {
        json::write_plain(value, Dialect::Go, self.begin_value());
        self
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        json::write_bytes(bytes, self.begin_value());
    }

    pub(super) fn object(&mut self, write_fields: impl FnOnce(&mut Self)) {
        self.enclose(*b"{}", write_fields);
    }

    pub(super) fn list<T>(&mut self, items: &[T], write_item: impl Fn(&mut Self, &T)) {
        self.enclose(*b"[]", |out| items.iter().for_each(|item| write_item(out, item)));
    }

    /// Writes a list, or `null` if there are no items, as Go prints a nil slice.
    pub(super) fn list_or_null<T>(&mut self, items: &[T], write_item: impl Fn(&mut Self, &T)) {
        if items.is_empty() {
            self.begin_value().extend_from_slice(b"null");
        } else {
            self.list(items, write_item);
        }
    }

    /// Writes a protobuf message, omitting the fields that have their default value.
    pub(super) fn message<M: NamedMessage>(&mut self, message: &M) {
        self.encoded(MessageType::named(M::NAME), Dialect::Go, [message.encode_to_vec()]);
    }

    /// Writes one object with the fields of a protobuf message, followed by further fields.
    pub(super) fn message_with(&mut self, message: &impl NamedMessage, write_more: impl FnOnce(&mut Self)) {
        self.message(message);
        let closing_brace = self.output.bytes.pop();
        self.needs_comma = message.encoded_len() > 0;
        write_more(self);
        self.output.bytes.extend(closing_brace);
        self.needs_comma = true;
    }

    /// Writes an encoded protobuf message, each of whose parts ends at the end of a field.
    pub(super) fn encoded(
        &mut self,
        kind: &'static MessageType,
        dialect: Dialect,
        parts: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) {
        let mut object = ObjectWriter::open(kind, dialect, self.begin_value());
        for part in parts {
            if let Err(error) = object.write_fields(part.as_ref(), &mut self.output.bytes) {
                self.output.fail(error.into());
            }
            self.output.print_if_full();
        }
        object.close(&mut self.output.bytes);
    }

    fn enclose(&mut self, [opening, closing]: [u8; 2], write: impl FnOnce(&mut Self)) {
        self.begin_value().push(opening);
        self.needs_comma = false;
        write(self);
        self.output.bytes.push(closing);
        self.needs_comma = true;
    }

    /// Writes a comma if one is due, and returns the buffer for the value.
    fn begin_value(&mut self) -> &mut Vec<u8> {
        self.output.print_if_full();
        if std::mem::replace(&mut self.needs_comma, true) {
            self.output.bytes.push(b',');
        }
        &mut self.output.bytes
    }
}
