//! Tests problems that operators encounter: waiting members, a lost WAL, quota alarms, and files owned by other users.

mod access;
mod alarms;
mod inspect;
mod lost_wal;
mod members;
mod probes;
mod waiting;

use decklog::internal::wire::etcdserverpb::kv_client::KvClient;
use decklog::internal::wire::etcdserverpb::{PutRequest, RangeRequest};

use crate::support::server::Server;

async fn put(server: &Server, key: &str) {
    let request = PutRequest { key: key.to_owned().into(), value: "value".into(), ..PutRequest::default() };
    KvClient::new(server.channel.clone()).put(request).await.expect("the key is written");
}

/// Returns the total number of keys.
async fn count_keys(server: &Server) -> i64 {
    let request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    KvClient::new(server.channel.clone()).range(request).await.expect("answered").into_inner().count
}
