//! Decklog: a replicated key-value server that speaks the etcd v3 API.
//!
//! [`embed::EmbeddedMember`] runs a real server inside your application or its tests:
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
//! The other public modules are the server's internals. They are public only for its tests and benchmarks, and can
//! change in any release.

// The layers are listed from top to bottom, and each uses only those below it. The comment above each one keeps rustfmt
// from sorting them.

// etcdctl, etcdutl and the other commands.
mod tools;
// A server embedded in another application.
pub mod embed;
// Startup and shutdown, and the threads of the pipeline stages.
#[doc(hidden)]
pub mod server;
// The client API, from the socket to the service that handles a request.
mod api;
// The objects that Kubernetes stores.
#[doc(hidden)]
pub mod kubernetes;
// Peer connections, and the leader's duties.
mod cluster;
// Metrics, log output, traces and the audit log.
mod telemetry;
// The table of errors that clients get.
#[doc(hidden)]
pub mod client_error;
// The stages of the write pipeline: consensus, apply, store and watch.
mod pipeline;
// The continuous backup, in a directory or in S3.
mod backup;
// The replicated state.
#[doc(hidden)]
pub mod state;
// The files of the store and the WAL.
#[doc(hidden)]
pub mod storage;
// Network connections, with or without TLS.
#[doc(hidden)]
pub mod net;
// Flags, environment variables and the configuration file.
#[doc(hidden)]
pub mod config;
// Protobuf messages and services.
#[doc(hidden)]
pub mod wire;
// Small utilities that every module may use.
mod base;
// Models and simulations.
#[cfg(test)]
mod tests;

// The library exports modules without their layer, as in `decklog::ids`. Code inside this crate uses the full path.
#[doc(hidden)]
pub use api::{front, rpc, v2::is_valid_v2_request};
#[doc(hidden)]
pub use base::{ids, inbox, reply_queue, version, yielding};
#[doc(hidden)]
pub use cluster::{background, discovery, leader, peers};
#[doc(hidden)]
pub use net::login;
#[doc(hidden)]
pub use pipeline::{apply, consensus, persist, watch};
#[doc(hidden)]
pub use server::{process, turn};
#[doc(hidden)]
pub use state::{alarm, auth, command, etcd_files, lease, members, mvcc, snapshot};
#[doc(hidden)]
pub use storage::datadir;
#[doc(hidden)]
pub use telemetry::{logging, metrics};
#[doc(hidden)]
pub use tools::{bench, health, inspect, run_tool, terminal};
