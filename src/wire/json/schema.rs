//! The message types of `proto/`, as a table for the JSON writer. `build.rs` generates the table, because decoding
//! prost-reflect's descriptors takes milliseconds of a short command. Each lookup in them would also search a tree and
//! change a reference count that all threads share.

use std::sync::LazyLock;

use prost::encoding::WireType;
use prost_reflect::{DescriptorPool, MessageDescriptor};

use crate::wire::DESCRIPTORS;

/// The descriptors of everything in `proto/`.
pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("descriptors come from the build"));

/// All message types, sorted by full name.
static TYPES: &[MessageType] = include!(concat!(env!("OUT_DIR"), "/message_types.rs"));

pub(crate) struct MessageType {
    full_name: &'static str,
    fields: &'static [Field],
}

/// The position of a message type in `TYPES`. Types cannot contain each other, because transactions nest.
#[derive(Clone, Copy)]
pub(super) struct TypeIndex(usize);

pub(super) struct Field {
    pub number: u32,
    pub name: &'static str,
    /// The JSON before the field's first value: its quoted name, a colon, and the start of a list or map.
    pub opening: &'static str,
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
    /// An enum, with the number and name of each value.
    Enum(&'static [(i32, &'static str)]),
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
        let found = TYPES.binary_search_by(|known| known.full_name.cmp(descriptor.full_name()));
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
    pub(super) fn get(self) -> &'static MessageType {
        &TYPES[self.0]
    }
}
