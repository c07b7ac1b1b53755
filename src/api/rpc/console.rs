//! The services that only the web console needs.

use tonic::{Request, Response, Status};

use super::KvService;
use crate::api::ui::search::{MAX_FOUND_BYTES, NameSearch};
use crate::base::budget::{Account, Lane};
use crate::base::long_work;
use crate::base::yielding::YieldCounter;
use crate::client_error::ClientError;
use crate::wire::console::names_server::Names;
use crate::wire::console::{SearchRequest, SearchResponse};

#[tonic::async_trait]
impl Names for KvService {
    async fn search(&self, request: Request<SearchRequest>) -> Result<Response<SearchResponse>, Status> {
        let (_, extensions, request) = request.into_parts();
        let identity = self.guard.identify(&extensions).await.map_err(ClientError::from)?;
        let account = Account::of(&extensions);
        let _turn = account.turn_for_scan().await;
        let _permit = account.take(Lane::Answers, MAX_FOUND_BYTES).await?;
        let (reader, auth) = (self.reader.clone(), self.guard.auth.clone());
        let scan = move || {
            let readable = auth.now().readable(&identity).map_err(ClientError::from)?;
            let mut search = NameSearch::begin(&request)?;
            let wanted = (request.from, Some(request.to).filter(|to| !to.is_empty()));
            let (snapshot, steps) = (reader.snapshot(), YieldCounter::new(true));
            for (key, exists) in snapshot.names(&wanted, &readable) {
                if !search.has_room() || !search.has_time() {
                    return Ok(search.end(Some(key)));
                }
                search.offer(key, exists);
                steps.step();
            }
            Ok(search.end(None))
        };
        long_work::read(scan).await?.map(Response::new)
    }
}
