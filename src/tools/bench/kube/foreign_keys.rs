//! Keeps a run away from a store that another program uses. A run writes below `/registry/`, and its compactions
//! remove the history of all keys.

use std::error::Error;

use bytes::Bytes;
use prost::Message;

use super::{KubeOptions, values};
use crate::base::prefix;
use crate::tools::bench::cases::{self, RANGE};
use crate::tools::bench::connections::Client;
use crate::wire::KeyValue;
use crate::wire::etcdserverpb as pb;

const REGISTRY: &str = "/registry/";

/// # Errors
/// When the run could harm a key that `decklog bench` did not write, or the keys cannot be read.
pub async fn refuse(options: &KubeOptions) -> Result<(), Box<dyn Error>> {
    let (from, to, harm) = match options.compaction_interval {
        0 => (REGISTRY, "/registry0", "write below /registry/"),
        _ => ("\0", "\0", "write below /registry/ and compact all history"),
    };
    for (endpoint, client) in options.endpoints.iter().zip(options.connect(options.endpoints.len()).await?) {
        let found = first_foreign(client, from.into(), to.into()).await;
        if let Some(key) = found.map_err(|error| format!("cannot read the keys of {endpoint}: {error}"))? {
            let key = prefix::text(&key);
            return Err(format!(
                "{endpoint} has keys of another program, such as {key}, and this run would {harm}: use an empty \
                 store, or add --allow-foreign-keys"
            )
            .into());
        }
    }
    Ok(())
}

/// An earlier run may have left many gigabytes. So only the first key of each numbered series is read.
async fn first_foreign(
    mut client: Client,
    key: Bytes,
    range_end: Bytes,
) -> Result<Option<Bytes>, Box<dyn Error>> {
    let mut request = pb::RangeRequest { key, range_end, limit: 1, ..Default::default() };
    loop {
        let answer = pb::RangeResponse::decode(client.unary(RANGE, request.encode_to_vec().into()).await?)?;
        let Some(pair) = answer.kvs.first().map(|pair| pair.decode()).transpose()? else { return Ok(None) };
        if !is_ours(&pair) {
            return Ok(Some(pair.key));
        }
        request.key = after_series(&pair.key).into();
    }
}

fn is_ours(pair: &KeyValue) -> bool {
    match pair.key.strip_prefix(cases::PREFIX) {
        Some(number) => number.iter().all(u8::is_ascii_digit),
        None => pair.key.starts_with(REGISTRY.as_bytes()) && values::sent(&pair.value).is_some(),
    }
}

/// The first key after those that equal this one up to the first digit of its last part, as `a/pod-01` and `a/pod-02`.
fn after_series(key: &[u8]) -> Vec<u8> {
    let name = key.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
    match (name..key.len()).find(|at| key[*at].is_ascii_digit()) {
        Some(digit) => [&key[..digit], &[key[digit] + 1]].concat(),
        None => [key, b"\0"].concat(),
    }
}
