//! The client-facing APIs. `front` reads requests from client sockets and routes them to the services in `rpc`.

pub mod front;
pub mod rpc;
pub(crate) mod ui;
pub(crate) mod v2;
