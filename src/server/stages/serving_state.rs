//! Makes the member look dead to clients while it is sick, and from its removal on.

use std::sync::Arc;

use super::StreamSignals;
use crate::api::front::http::HttpEndpoints;
use crate::api::front::not_serving::NotServing;
use crate::cluster::peers::Peers;

/// Runs until the member is removed or stops. It is no job, because a removal stops the jobs at the same moment.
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
