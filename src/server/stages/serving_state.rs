//! Stops serving clients while the member is unhealthy, and permanently once it is removed. To clients, the member then
//! appears to be down.

use std::sync::Arc;

use super::StreamSignals;
use crate::api::front::http::HttpEndpoints;
use crate::api::front::not_serving::NotServing;
use crate::cluster::peers::Peers;

/// Keeps the state that tells whether this member serves clients up to date until the member is removed or shuts down.
/// This must not run in the set of background jobs: a removal aborts those jobs, possibly before this task has recorded
/// the removal.
pub(super) async fn run(signals: StreamSignals, endpoints: HttpEndpoints, peers: Peers) {
    let StreamSignals { serving_state, mut stopping, .. } = signals;
    let (mut unhealthy, endpoints) = (endpoints.consensus.watch_unhealthy(), Arc::new(endpoints));
    loop {
        serving_state.set(unhealthy.borrow_and_update().then(|| NotServing::Unhealthy(endpoints.clone())));
        tokio::select! {
            biased;
            () = peers.wait_for_removal() => return serving_state.set(Some(NotServing::Removed(endpoints))),
            _ = stopping.wait_for(|stopping| *stopping) => return,
            Ok(()) = unhealthy.changed() => {}
        }
    }
}
