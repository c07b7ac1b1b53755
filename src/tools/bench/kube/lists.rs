//! Lists a resource at one revision: by RangeStream, or in pages.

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
    /// Use RangeStream if the server has it.
    pub streams: bool,
    /// Objects in a page.
    pub page: i64,
    pub keys_only: bool,
}

/// Gets each encoded pair of a list.
pub type PairHandler<'a> = dyn FnMut(Bytes) -> Result<(), Status> + Send + 'a;

/// Returns the revision of the list.
///
/// # Errors
/// Those of the requests and of `take`, which are reported, too.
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
        // The other requests of this tool share the thread, and a fast server would keep it busy.
        tokio::task::yield_now().await;
    }
    revision.ok_or_else(|| Status::internal("the list has no revision"))
}
