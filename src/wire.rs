//! The protobuf messages and gRPC services generated from `proto/`, and the two message types that stay encoded in
//! memory: `EncodedKeyValue` and `EncodedEvent`. This module defines all wire formats, but makes no decisions about
//! their content.

mod codec;
pub(crate) mod etcd_raft;
pub(crate) mod json;
mod mapping;
mod outgoing_message;
mod pair_fields;
mod pair_view;
mod raw_codec;
mod reply;
mod watch_chunk;

use bytes::{Buf, BufMut, Bytes};
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

pub use codec::{MessageCodec, MessageDecoder};
pub use outgoing_message::{LONG_BYTES, MessageTooLong, OutgoingMessage, PairReader, checked_len};
pub use pair_fields::{PairFields, field_len};
pub(crate) use pair_view::PairView;
pub use raw_codec::RawCodec;
pub use reply::Reply;
pub use watch_chunk::WatchChunk;

/// The length of a gRPC message prefix: one byte for the compression flag, and four for the length.
pub const PREFIX_BYTES: usize = 5;

/// Writes the gRPC prefix for an uncompressed message.
pub fn put_prefix(message_bytes: u32, out: &mut impl BufMut) {
    out.put_u8(0);
    out.put_u32(message_bytes);
}

/// A key with its value: etcd's `mvccpb.KeyValue`, decoded.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    #[prost(int64, tag = "4")]
    pub version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

/// Returns the parts of an encoded `KeyValue` before and after its value field. Concatenated, they encode the same pair
/// without a value. If the pair has no value or is invalid, the first part is the whole input.
pub fn without_value(pair: &[u8]) -> [&[u8]; 2] {
    const VALUE: (u32, WireType) = (5, WireType::LengthDelimited);
    let parts = || {
        let mut rest = pair;
        loop {
            let before = &pair[..pair.len() - rest.len()];
            let field = encoding::decode_key(&mut rest).ok()?;
            if field == VALUE {
                let length = usize::try_from(encoding::decode_varint(&mut rest).ok()?).ok()?;
                return Some([before, rest.get(length..)?]);
            }
            encoding::skip_field(field.1, field.0, &mut rest, DecodeContext::default()).ok()?;
        }
    };
    parts().unwrap_or([pair, &[]])
}

/// A change to one key: etcd's `mvccpb.Event`, decoded.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Event {
    #[prost(enumeration = "EventType", tag = "1")]
    pub r#type: i32,
    #[prost(message, optional, tag = "2")]
    pub kv: Option<EncodedKeyValue>,
    #[prost(message, optional, tag = "3")]
    pub prev_kv: Option<EncodedKeyValue>,
}

/// The type of an event: etcd's `mvccpb.Event.EventType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum EventType {
    Put = 0,
    Delete = 1,
}

macro_rules! encoded {
    ($(#[$doc:meta])* $name:ident, $decoded:ty) => {
        $(#[$doc])*
        #[derive(Clone, Default, PartialEq, Eq, Hash)]
        pub struct $name(Bytes);

        impl $name {
            /// Wraps bytes that are already encoded.
            pub fn from_encoded(bytes: Bytes) -> Self {
                Self(bytes)
            }

            pub fn as_bytes(&self) -> &Bytes {
                &self.0
            }

            /// # Errors
            /// If the bytes are not a valid message. They may come from the network or from a damaged disk.
            pub fn decode(&self) -> Result<$decoded, DecodeError> {
                prost::Message::decode(self.0.clone())
            }
        }

        impl From<&$decoded> for $name {
            fn from(message: &$decoded) -> Self {
                Self(prost::Message::encode_to_vec(message).into())
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self.decode() {
                    Ok(message) => message.fmt(f),
                    Err(error) => write!(f, "undecodable: {error}"),
                }
            }
        }

        impl prost::Message for $name {
            #[inline]
            fn encode_raw(&self, buf: &mut impl BufMut) {
                buf.put_slice(&self.0);
            }

            fn merge_field(
                &mut self,
                tag: u32,
                wire_type: WireType,
                buf: &mut impl Buf,
                context: DecodeContext,
            ) -> Result<(), DecodeError> {
                append_field(&mut self.0, tag, wire_type, buf, context)
            }

            #[inline]
            fn encoded_len(&self) -> usize {
                self.0.len()
            }

            fn clear(&mut self) {
                self.0 = Bytes::new();
            }
        }
    };
}

encoded!(
    /// An encoded `KeyValue`. It is stored, cached and sent without being decoded.
    EncodedKeyValue,
    KeyValue
);
encoded!(
    /// An encoded `Event`. It is encoded once and shared by all watchers.
    EncodedEvent,
    Event
);

/// Appends a received protobuf field to `bytes`, in its wire encoding.
fn append_field(
    bytes: &mut Bytes,
    tag: u32,
    wire_type: WireType,
    buf: &mut impl Buf,
    context: DecodeContext,
) -> Result<(), DecodeError> {
    let mut out = Vec::from(std::mem::take(bytes));
    encoding::encode_key(tag, wire_type, &mut out);
    match wire_type {
        WireType::Varint => encoding::encode_varint(encoding::decode_varint(buf)?, &mut out),
        WireType::ThirtyTwoBit => {
            let mut value = 0u32;
            encoding::fixed32::merge(wire_type, &mut value, buf, context)?;
            out.put_u32_le(value);
        }
        WireType::SixtyFourBit => {
            let mut value = 0u64;
            encoding::fixed64::merge(wire_type, &mut value, buf, context)?;
            out.put_u64_le(value);
        }
        // No known field is a protobuf group, so drop the group's content. Keep its field number, so that decoding
        // still fails if the number belongs to a known field.
        WireType::StartGroup | WireType::EndGroup => {
            encoding::skip_field(wire_type, tag, buf, context)?;
            encoding::encode_key(tag, WireType::EndGroup, &mut out);
        }
        WireType::LengthDelimited => {
            let mut value = Bytes::new();
            encoding::bytes::merge(wire_type, &mut value, buf, context)?;
            encoding::encode_varint(value.len() as u64, &mut out);
            out.put(value);
        }
    }
    *bytes = out.into();
    Ok(())
}

#[cfg(test)]
mod tests;

/// Descriptors of everything in `proto/`, as one encoded `FileDescriptorSet`.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Every RPC for clients, as (service, method, whether the client streams, whether the server streams).
pub const RPCS: &[(&str, &str, bool, bool)] = include!(concat!(env!("OUT_DIR"), "/rpcs.rs"));

pub use generated::{
    authpb, decklog as log, etcdserverpb, health, membershippb, moving, peer, usage, v3electionpb, v3lockpb,
};
pub(crate) use generated::{console, size};

#[expect(clippy::allow_attributes, clippy::too_many_lines, reason = "generated from proto/")]
mod generated {
    /// etcd's main gRPC services and their messages.
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    /// The gRPC service behind `decklog move`, which migrates a cluster between etcd and Decklog.
    pub mod moving {
        tonic::include_proto!("decklogmove");
    }
    /// The service behind `decklog resize`.
    pub mod size {
        tonic::include_proto!("decklogsize");
    }
    /// The gRPC service behind `decklog du` and `decklog top`, which report space usage and load.
    pub mod usage {
        tonic::include_proto!("decklogusage");
    }
    /// An alias for `moving`, because the generated console messages refer to it by its protobuf package name.
    use moving as decklogmove;
    /// The services behind the web console.
    pub mod console {
        tonic::include_proto!("decklogconsole");
    }
    /// etcd's messages for users, roles and permissions.
    pub mod authpb {
        tonic::include_proto!("authpb");
    }
    /// etcd's membership messages, as they are stored in the raft log.
    pub mod membershippb {
        tonic::include_proto!("membershippb");
    }
    /// The lock service.
    pub mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }
    /// The election service.
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }
    /// The health service.
    pub mod health {
        tonic::include_proto!("grpc.health.v1");
    }
    /// The raft log's entries.
    pub mod decklog {
        tonic::include_proto!("decklog");
    }
    /// The messages between members.
    pub mod peer {
        tonic::include_proto!("decklogpeer");
    }
}
