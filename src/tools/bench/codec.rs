//! A codec that does not decode answers, under its released path.

pub use crate::wire::RawCodec;
