//! The message types of `proto/`, as a table for the JSON writer. The writer does not use prost-reflect's descriptors
//! directly, because each lookup in them searches a tree and changes a reference count that all threads share.

use std::sync::LazyLock;

use prost::encoding::WireType;
use prost_reflect::{DescriptorPool, EnumDescriptor, FieldDescriptor, Kind as Declared, MessageDescriptor};

use crate::wire::DESCRIPTORS;

/// The descriptors of everything in `proto/`.
pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("descriptors come from the build"));

/// All message types, sorted by full name.
static TYPES: LazyLock<Vec<MessageType>> = LazyLock::new(|| {
    let mut all: Vec<_> = POOL.all_messages().collect();
    all.sort_by(|a, b| a.full_name().cmp(b.full_name()));
    let message_type = |message: &MessageDescriptor| MessageType {
        full_name: message.full_name().to_owned(),
        fields: message.fields().map(|field| Field::new(&field, &all)).collect(),
    };
    all.iter().map(message_type).collect()
});

pub(crate) struct MessageType {
    full_name: String,
    fields: Vec<Field>,
}

/// The position of a message type in `TYPES`. Types cannot contain each other, because transactions nest.
#[derive(Clone, Copy)]
pub(super) struct TypeIndex(usize);

pub(super) struct Field {
    pub number: u32,
    pub name: String,
    /// The JSON before the field's first value: its quoted name, a colon, and the start of a list or map.
    pub opening: String,
    pub shape: Shape,
    pub kind: Kind,
    pub wire_type: WireType,
}

/// How many values a field has.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Shape {
    /// One value, which counts as absent if it is the default.
    Implicit,
    /// One value or none.
    Optional,
    /// One value or none, as an alternative of a `oneof`.
    Oneof,
    List,
    Map,
}

/// The type of a field's values.
pub(super) enum Kind {
    Bool,
    Uint32,
    Uint64,
    Int64,
    Double,
    Enum(EnumDescriptor),
    String,
    Bytes,
    Message(TypeIndex),
    /// An entry of a map with `uint64` keys.
    MapEntry(TypeIndex),
    /// A type that no response has, such as a packed list.
    Unsupported,
}

impl MessageType {
    pub(crate) fn of(descriptor: &MessageDescriptor) -> &'static Self {
        let found = TYPES.binary_search_by(|known| known.full_name.as_str().cmp(descriptor.full_name()));
        &TYPES[found.expect("the descriptor comes from proto/")]
    }

    /// Returns a type of etcd's API by its Rust name, whose capitalization may differ from the name in `proto/`.
    pub(crate) fn named(name: &str) -> &'static Self {
        let found = TYPES.iter().find(|known| {
            let unqualified =
                ["etcdserverpb.", "mvccpb."].map(|package| known.full_name.strip_prefix(package));
            unqualified.into_iter().flatten().any(|known| known.eq_ignore_ascii_case(name))
        });
        found.expect("proto/ has each message that is printed")
    }

    pub(super) fn field(&self, number: u32) -> Option<&Field> {
        self.fields.iter().find(|field| field.number == number)
    }
}

impl TypeIndex {
    fn of(message: &MessageDescriptor, sorted: &[MessageDescriptor]) -> Self {
        Self(sorted.partition_point(|other| other.full_name() < message.full_name()))
    }

    pub(super) fn get(self) -> &'static MessageType {
        &TYPES[self.0]
    }
}

impl Field {
    fn new(field: &FieldDescriptor, sorted: &[MessageDescriptor]) -> Self {
        let (shape, start) = match field.containing_oneof() {
            Some(_) => (Shape::Oneof, ""),
            None if field.is_map() => (Shape::Map, "{"),
            None if field.is_list() => (Shape::List, "["),
            None if field.supports_presence() => (Shape::Optional, ""),
            None => (Shape::Implicit, ""),
        };
        let kind = match field.kind() {
            _ if field.is_packed() => Kind::Unsupported,
            Declared::Bool => Kind::Bool,
            Declared::Uint32 => Kind::Uint32,
            Declared::Uint64 => Kind::Uint64,
            Declared::Int64 => Kind::Int64,
            Declared::Double => Kind::Double,
            Declared::Enum(values) => Kind::Enum(values),
            Declared::String => Kind::String,
            Declared::Bytes => Kind::Bytes,
            Declared::Message(message) if shape != Shape::Map => {
                Kind::Message(TypeIndex::of(&message, sorted))
            }
            Declared::Message(entry) if entry.map_entry_key_field().kind() == Declared::Uint64 => {
                Kind::MapEntry(TypeIndex::of(&entry, sorted))
            }
            _ => Kind::Unsupported,
        };
        let wire_type = match kind {
            Kind::Bool | Kind::Uint32 | Kind::Uint64 | Kind::Int64 | Kind::Enum(_) => WireType::Varint,
            Kind::Double => WireType::SixtyFourBit,
            _ => WireType::LengthDelimited,
        };
        let name = field.name().to_owned();
        Self {
            number: field.number(),
            opening: ["\"", &name, "\":", start].concat(),
            name,
            shape,
            kind,
            wire_type,
        }
    }
}
