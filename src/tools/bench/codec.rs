//! The codec of the load tool, which does not decode answers.

pub use crate::wire::RawCodec;
