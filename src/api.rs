//! The services for clients. `front` brings a request from its socket to a service of `rpc`.

pub mod front;
pub mod rpc;
pub(crate) mod ui;
pub(crate) mod v2;
