//! Decklog: a replicated key-value server that speaks the etcd v3 API.
//!
//! [`embed::EmbeddedMember`] runs a real server inside your application or its tests:
//!
//! ```
//! use decklog::embed::EmbeddedMember;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let directory = tempfile::tempdir()?;
//! let member = EmbeddedMember::start(directory.path())?;
//!
//! // Any etcd client works. This one is the `etcdrs` crate.
//! let client = etcdrs::Client::new(member.endpoint())?;
//! client.put("greeting").value("hello").await?;
//! let response = client.get("greeting").await?;
//! assert_eq!(response.record().expect("the key exists").value().as_ref(), b"hello");
//!
//! member.stop()?;
//! # Ok(())
//! # }
//! ```

// The layers are listed from top to bottom, and each uses only those below it. The comment above each one keeps rustfmt
// from sorting them.

// The items that the binary, the tests and the benchmarks need.
#[doc(hidden)]
pub mod internal;
// etcdctl, etcdutl and the other commands.
mod tools;
// A server embedded in another application.
pub mod embed;
// Startup and shutdown, and the threads of the pipeline stages.
mod server;
// The client API, from the socket to the service that handles a request.
mod api;
// The objects that Kubernetes stores.
mod kubernetes;
// Peer connections, and the leader's duties.
mod cluster;
// Metrics, log output, traces and the audit log.
mod telemetry;
// The table of errors that clients get.
mod client_error;
// The stages of the write pipeline: consensus, apply, store and watch.
mod pipeline;
// The continuous backup, in a directory or in S3.
mod backup;
// The replicated state.
mod state;
// The files of the store and the WAL.
mod storage;
// Network connections, with or without TLS.
mod net;
// Flags, environment variables and the configuration file.
mod config;
// Protobuf messages and services.
mod wire;
// Small utilities that every module may use.
mod base;
// Models and simulations.
#[cfg(test)]
mod tests;
