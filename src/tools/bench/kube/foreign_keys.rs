//! Prevents `decklog bench kube` from running against a store that holds foreign keys, which are keys that `decklog
//! bench` did not write. A run writes under `/registry/`, and its compactions remove the history of all keys.

use std::error::Error;

use bytes::Bytes;
use prost::Message;

use super::{KubeOptions, values};
use crate::base::prefix;
use crate::tools::bench::cases::{self, RANGE};
use crate::tools::bench::client::Client;
use crate::tools::bench::connections::TargetServers;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb as pb;

const REGISTRY: &str = "/registry/";
/// The maximum page size, which matches that of an API server's lists.
const MAX_PAGE_KEYS: i64 = 10_000;

/// # Errors
/// When the run could harm a key that `decklog bench` did not write, or the keys cannot be read.
pub async fn refuse(options: &KubeOptions, servers: &TargetServers) -> Result<(), Box<dyn Error>> {
    let (from, to, harm) = match options.compaction_interval {
        0 => (REGISTRY, "/registry0", "write under /registry/"),
        _ => ("\0", "\0", "write under /registry/ and compact all history"),
    };
    for (endpoint, client) in servers.endpoints.iter().zip(servers.connect(servers.endpoints.len()).await?) {
        let found = first_foreign(client, from.into(), to.into()).await;
        if let Some(key) = found.map_err(|error| format!("cannot read the keys of {endpoint}: {error}"))? {
            let key = prefix::printable(&key);
            return Err(format!(
                "{endpoint} contains another application's keys, such as {key}, and this run would {harm}: \
                 use an empty store (--allow-foreign-keys overrides this check)"
            )
            .into());
        }
    }
    Ok(())
}

/// Returns the first key in the range that `decklog bench` did not write. Reads the values as well, because only they
/// show who wrote a key. Pages start small and then double, to limit the load on a store that is in use.
async fn first_foreign(
    mut client: Client,
    key: Bytes,
    range_end: Bytes,
) -> Result<Option<Bytes>, Box<dyn Error>> {
    let mut request = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
    loop {
        let response = pb::RangeResponse::decode(client.unary(RANGE, request.encode_to_vec().into()).await?)?;
        for pair in &response.kvs {
            let pair = pair.decode()?;
            if !is_bench_key(&pair) {
                return Ok(Some(pair.key));
            }
            request.key = [&pair.key[..], b"\0"].concat().into();
        }
        if !response.more || response.kvs.is_empty() {
            return Ok(None);
        }
        request.limit = (request.limit * 2).min(MAX_PAGE_KEYS);
    }
}

fn is_bench_key(pair: &KeyValue) -> bool {
    match pair.key.strip_prefix(cases::PREFIX) {
        Some(number) => number.iter().all(u8::is_ascii_digit),
        None => pair.key.starts_with(REGISTRY.as_bytes()) && values::sent(&pair.value).is_some(),
    }
}
