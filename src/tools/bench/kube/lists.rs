//! Lists a resource at a single revision, either with RangeStream or with paginated Range requests.

use std::time::Instant;

use bytes::Bytes;
use tonic::{Code, Status};

use super::caller::{KubeCaller, undecodable};
use super::phase::LatencySample;
use super::requests::{self, Pages};
use crate::tools::bench::cases::RANGE;

const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";

#[derive(Clone, Copy)]
pub struct ListOptions {
    /// Whether to use RangeStream if the server supports it.
    pub streams: bool,
    /// The maximum number of objects per page.
    pub page: i64,
    pub keys_only: bool,
}

/// A callback that receives each encoded key-value pair of a list.
pub type PairHandler<'a> = dyn FnMut(Bytes) -> Result<(), Status> + Send + 'a;

/// Lists a resource, passes each key-value pair to `on_pair`, and returns the revision of the list.
///
/// # Errors
/// If a request or `on_pair` fails. The error is also counted in a latency sample.
pub async fn read(
    caller: &mut KubeCaller,
    resource: &str,
    options: ListOptions,
    on_pair: &mut PairHandler<'_>,
) -> Result<i64, Status> {
    if options.streams {
        let (started, mut items) = (Instant::now(), 0);
        let streamed = stream(caller, requests::list(resource, options.keys_only), &mut |pair| {
            items += 1;
            on_pair(pair)
        })
        .await;
        if !streamed.as_ref().is_err_and(|status| status.code() == Code::Unimplemented) {
            let request = if options.keys_only { "key stream" } else { "list stream" };
            let outcome = streamed.clone().map(|_| started.elapsed());
            caller.report(LatencySample { request, items, outcome }).await;
            return streamed;
        }
    }
    let mut pages = Pages::new(resource, options.page, options.keys_only);
    while let Some(request) = pages.next() {
        let read = |response| {
            let pairs = pages.received(response).map_err(undecodable)?;
            let count = pairs.len() as u64;
            pairs.into_iter().try_for_each(&mut *on_pair).map(|()| count)
        };
        caller
            .try_call(if options.keys_only { "key page" } else { "list page" }, (RANGE, request), read)
            .await?;
    }
    Ok(pages.revision)
}

async fn stream(
    caller: &mut KubeCaller,
    request: Bytes,
    on_pair: &mut PairHandler<'_>,
) -> Result<i64, Status> {
    let mut messages = caller.client.stream(RANGE_STREAM, tokio_stream::once(request)).await?;
    let mut revision = None;
    while let Some(message) = messages.message().await? {
        let page = requests::streamed_page(message).map_err(undecodable)?;
        revision = page.header.map(|header| header.revision).or(revision);
        page.pairs.into_iter().try_for_each(&mut *on_pair)?;
        // Yield to the tool's other requests on this thread, which a fast server's stream would otherwise starve.
        tokio::task::yield_now().await;
    }
    revision.ok_or_else(|| Status::internal("the list has no revision"))
}
