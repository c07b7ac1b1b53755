//! Decklog: a replicated key-value server that speaks the etcd v3 API.
//!
//! [`embed::EmbeddedMember`] runs a real server within your program or its tests:
//!
//! ```
//! use std::io::{Write, read_to_string};
//! use std::net::TcpStream;
//!
//! use decklog::embed::EmbeddedMember;
//!
//! let directory = tempfile::tempdir()?;
//! let member = EmbeddedMember::start(directory.path())?;
//!
//! // Give the endpoint to any client of etcd. This example only asks for the member's health.
//! let mut connection = TcpStream::connect(member.endpoint().trim_start_matches("http://"))?;
//! connection.write_all(b"GET /health HTTP/1.0\r\n\r\n")?;
//! assert!(read_to_string(connection)?.contains(r#""health":"true""#));
//!
//! member.stop()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The other public modules are the server's internals. They stay usable, but are hidden here.

// The layers follow from top to bottom. Each uses only those below it. A comment above each one keeps rustfmt from
// sorting them.

// Earlier names of public items.
mod renamed;
// etcdctl, etcdutl and the other commands.
mod tools;
// A server within another program.
pub mod embed;
// The start, the stages and their threads.
#[doc(hidden)]
pub mod server;
// The way of a request from a socket to its service.
mod api;
// Links to the other members, and the work of the leader.
mod cluster;
// Metrics and log lines.
mod telemetry;
// The table of errors that clients get.
#[doc(hidden)]
pub mod client_error;
// The stages of a write.
mod pipeline;
// The continuous backup in a folder or in S3. It is public only for an earlier name.
#[doc(hidden)]
pub mod backup;
// The replicated state.
#[doc(hidden)]
pub mod state;
// The files of the store and of the log.
#[doc(hidden)]
pub mod storage;
// Connections, with TLS and without.
#[doc(hidden)]
pub mod net;
// Flags, variables and the configuration file.
#[doc(hidden)]
pub mod config;
// Protobuf messages and services.
#[doc(hidden)]
pub mod wire;
// Small parts that every module may use.
mod base;
// Models and simulations.
#[cfg(test)]
mod tests;

// The public paths of the modules within layers. Code in this crate names the layer.
#[doc(hidden)]
pub use api::front;
#[doc(hidden)]
pub use base::{ids, reply_queue, version, yielding};
#[doc(hidden)]
pub use cluster::{background, discovery, leader};
#[doc(hidden)]
pub use net::login;
#[doc(hidden)]
pub use pipeline::{apply, persist};
#[doc(hidden)]
pub use renamed::{
    bench, command, consensus, console, datadir, inbox, lease, metrics, mvcc, peers, rpc, snapshot, watch,
};
#[doc(hidden)]
pub use server::{process, turn};
#[doc(hidden)]
pub use state::{alarm, auth, etcd_files, members};
#[doc(hidden)]
pub use telemetry::logging;
#[doc(hidden)]
pub use tools::{health, inspect, run_tool, terminal};

#[deprecated(since = "0.2.0", note = "use `reply_queue`")]
#[doc(hidden)]
pub mod courier {
    pub use crate::base::reply_queue::Outbox;

    pub type Courier = crate::base::reply_queue::ReplyQueue;
}

#[deprecated(since = "0.2.0", note = "use `yielding`")]
#[doc(hidden)]
pub mod give_way {
    pub use crate::base::yielding::{
        lower_priority as from_here_on, yield_cpu as for_a_moment, yield_cpu_after as after,
    };

    pub type Steps = crate::base::yielding::YieldCounter;
}

#[doc(hidden)]
pub use api::v2::is_valid_v2_request;
