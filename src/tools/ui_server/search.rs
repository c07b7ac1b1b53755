//! The search for a part of a name, for etcd and for releases of Decklog that cannot search. It reads ranges without
//! values, so the cluster checks the user's rights.

use bytes::Bytes;
use tonic::Status;

use super::relay::status_of;
use crate::api::ui::search::NameSearch;
use crate::net::client::EtcdClient;
use crate::wire::console::{SearchRequest, SearchResponse};
use crate::wire::etcdserverpb::RangeRequest;

/// etcd loads the values of these keys, although it does not send them.
const KEYS_PER_RANGE: i64 = 1000;
/// The lowest key. As the end of a range, it means that there is no end.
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
