//! Re-exports `RawCodec`, which does not decode responses, at the path where the public API has it.

pub use crate::wire::RawCodec;
