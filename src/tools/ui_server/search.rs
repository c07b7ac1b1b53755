//! Substring search on key names, for etcd and for Decklog releases without the search RPC. It uses keys-only range
//! requests, so the cluster still checks the user's permissions.

use bytes::Bytes;
use tonic::Status;

use super::relay::status_of;
use crate::api::ui::search::NameSearch;
use crate::net::client::EtcdClient;
use crate::wire::console::{SearchRequest, SearchResponse};
use crate::wire::etcdserverpb::RangeRequest;

/// The page size of the range requests. etcd loads the values of all keys in a page, even though it does not send them.
const KEYS_PER_RANGE: i64 = 1000;
/// The lowest possible key. As a `range_end`, it means that the range is unbounded.
const ZERO: Bytes = Bytes::from_static(&[0]);

pub(super) async fn by_ranges(client: &EtcdClient, request: SearchRequest) -> Result<SearchResponse, Status> {
    let mut search = NameSearch::new(&request)?;
    let (mut from, to) = (request.from.max(ZERO), Some(request.to).filter(|to| !to.is_empty()));
    while to.as_ref().is_none_or(|to| from < *to) {
        if !search.has_capacity() || !search.has_time() {
            return Ok(search.finish(Some(&from)));
        }
        let range = RangeRequest {
            key: from.clone(),
            range_end: to.clone().unwrap_or(ZERO),
            limit: KEYS_PER_RANGE,
            keys_only: true,
            serializable: true,
            ..RangeRequest::default()
        };
        let page = client.call(range).await.map_err(status_of)?;
        for pair in &page.kvs {
            from = pair.decode().map_err(|error| Status::internal(error.to_string()))?.key;
            if !search.has_capacity() {
                return Ok(search.finish(Some(&from)));
            }
            search.offer(&from, true);
        }
        if !page.more || page.kvs.is_empty() {
            break;
        }
        from = [from, ZERO].concat().into();
    }
    Ok(search.finish(None))
}
