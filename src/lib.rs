//! Decklog: a replicated key-value server that speaks the etcd v3 API.
//!
//! ```text
//! client -> rpc -> consensus (raft) -> log (flushed) -> apply -> mvcc (index + store) -> watch -> client
//!            |                                                    ^
//!            +------------- read: barrier, then the Reader -------+
//! ```
//!
//! The source lists the layers from top to bottom. Each uses only those below it. A comment above each one keeps
//! rustfmt from sorting them.

// Earlier names of public items.
mod renamed;
// etcdctl, etcdutl and the other commands.
mod tools;
// The start, the stages and their threads.
pub mod server;
// The way of a request from a socket to its service.
mod api;
// Links to the other members, and the work of the leader.
mod cluster;
// Metrics and log lines.
mod telemetry;
// The table of errors that clients get.
pub mod client_error;
// The stages of a write.
mod pipeline;
// The continuous backup in a folder or in S3. It is public only for an earlier name.
#[doc(hidden)]
pub mod backup;
// The replicated state.
pub mod state;
// The files of the store and of the log.
pub mod storage;
// Connections, with TLS and without.
pub mod net;
// Flags, variables and the configuration file.
pub mod config;
// Protobuf messages and services.
pub mod wire;
// Small parts that every module may use.
mod base;

// The public paths of the modules within layers. Code in this crate names the layer.
pub use api::front;
pub use base::{ids, reply_queue, version, yielding};
pub use cluster::{background, discovery, leader};
pub use net::login;
pub use pipeline::{apply, persist};
pub use renamed::{
    bench, command, consensus, console, datadir, inbox, lease, metrics, mvcc, peers, rpc, snapshot, watch,
};
pub use server::{process, turn};
pub use state::{alarm, auth, etcd_files, members};
pub use telemetry::logging;
pub use tools::{health, inspect, run_tool, terminal};

#[deprecated(since = "0.2.0", note = "use `reply_queue`")]
pub mod courier {
    pub use crate::base::reply_queue::Outbox;

    pub type Courier = crate::base::reply_queue::ReplyQueue;
}

#[deprecated(since = "0.2.0", note = "use `yielding`")]
pub mod give_way {
    pub use crate::base::yielding::{
        lower_priority as from_here_on, yield_cpu as for_a_moment, yield_cpu_after as after,
    };

    pub type Steps = crate::base::yielding::YieldCounter;
}

#[doc(hidden)]
pub use api::v2::is_valid_v2_request;
