//! What the binary, the tests and the benchmarks use from the library. Any release can change or remove these items.
//!
//! The compiler never reports an exported item as unused, so prefer exporting items to exporting their modules.

pub use crate::base::ids;
pub use crate::client_error::ClientError;
pub use crate::tools::bench::baseline;
pub use crate::tools::inspect::run as inspect;
pub use crate::tools::run_tool;
pub use crate::tools::terminal::print;

pub mod server {
    pub use crate::server::process::{abort_on_panic, use_all_files};
    pub use crate::server::{Opened, configure, persist_metrics, run, start};
}

pub mod api {
    pub use crate::api::front::{GATEWAY_PATHS, detect_protocol, encode_json};
    pub use crate::api::v2::is_valid_v2_request;
}

pub mod kubernetes {
    pub use crate::kubernetes::{EncryptionKeys, Error, Object, to_yaml};
}

pub mod telemetry {
    pub use crate::telemetry::logging::{begin, print_exit_reason};
    pub use crate::telemetry::metrics::Metrics;
    pub use crate::tools::scrape::{Scrape, Series};
}

pub mod pipeline {
    pub use crate::base::budget::Account;
    pub use crate::base::reply_queue::ReplyQueue;
    pub use crate::pipeline::apply::{Applier, Published, Unobserved};
    pub use crate::pipeline::persist::{Persist, PersistParts};
}

pub mod consensus {
    pub use crate::pipeline::consensus::{
        BEGINNING, Error, Message, MessageType, Network, Node, NodeOptions, Progress, Proposal, RaftLog,
        from_wire, to_wire,
    };
}

pub mod watch {
    pub use crate::pipeline::watch::{
        HubInput, HubLimits, HubOptions, HubResponse, HubThread, StreamRequests, StreamResponses,
        WatchCreate, WatchOptions, connect,
    };
}

pub mod state {
    pub use crate::state::alarm::Alarms;
    pub use crate::state::auth::Identity;
    pub use crate::state::auth::jwt::Jwt;
    pub use crate::state::etcd_files::{Export, Restore, SnapshotStatus};
    pub use crate::state::lease::Leases;
    pub use crate::state::members::Membership;
    pub use crate::state::mvcc::{Compaction, Keyspace, RangeOutput, Reader, RecoveredKeyspace, Recovery};
    pub use crate::state::{ReplicatedState, Tables};
}

pub mod command {
    pub use crate::state::command::{Batch, Command, Kind, decode, name};
}

pub mod snapshot {
    pub use crate::state::snapshot::{
        Error, Importer, IncomingSnapshot, MAX_CHUNK_BYTES, ReceivedSnapshot, SnapshotSource,
    };
}

pub mod storage {
    pub use crate::storage::checksum::of as checksum_of;
    pub use crate::storage::datadir::identity as read_identity;
    pub use crate::storage::disk::{Disk, MemoryDisk, RealDisk};
    pub use crate::storage::{
        DiskStore, DiskStoreOptions, Error, MemoryStore, Removal, RowCheck, Sizes, Store, StoreBatch,
        StoredChange, Table, TableWrite, VisitPair,
    };
}

pub mod wal {
    pub use crate::storage::wal::{
        HardState, InspectedRecord, Owner, Wal, WalContent, WalEntry, WalOptions, inspect,
    };
}

pub mod net {
    pub use crate::net::tls::TlsArguments;
    pub use crate::net::{Dialer, Socket, Stream, Target, Tls, WireProtocol};
}

pub mod config {
    pub use crate::config::{
        Config, DataDirs, Invocation, JwtConfig, LogConfig, NamedFile, SIGNING_METHODS, Setting, load,
    };
}

pub mod flags {
    pub use crate::config::flags::{Flag, FlagEffect, GROUPS, Kind, OLD, all, find};
}

pub mod wire {
    pub use crate::wire::{
        DESCRIPTORS, EncodedEvent, EncodedKeyValue, Event, EventType, KeyValue, MessageCodec, PREFIX_BYTES,
        RPCS, RawCodec, Reply, WatchChunk, authpb, etcdserverpb, health, log, membershippb, moving, peer,
        usage, v3electionpb, v3lockpb,
    };
}

pub mod version {
    pub use crate::base::version::{DECKLOG_VERSION, RELEASE};
}

/// Entry points for the fuzz targets, by the module whose private decoders they call.
pub mod fuzzing {
    pub use crate::cluster::peers::fuzzing as peers;
    pub use crate::net::tls::fuzzing as tls;
    pub use crate::state::etcd_files::fuzzing as etcd_files;
    pub use crate::storage::fuzzing as blocks;
}
