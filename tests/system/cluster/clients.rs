//! Clients that keep every member busy, and record their requests and responses.

pub mod kv;
pub mod leases;
pub mod watches;

/// The number of keys that the clients share. It is small, so that clients conflict.
pub const KEYS: usize = 12;
pub const PREFIX: &str = "key-";
/// The end of the range of all keys with the prefix.
pub const PREFIX_END: &str = "key.";
