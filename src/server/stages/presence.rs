//! Makes the member look dead to clients while it is sick, and from its removal on.

use std::sync::Arc;

use super::StopSignals;
use crate::api::front::absence::Absence;
use crate::api::front::http::HttpEndpoints;
use crate::cluster::peers::Peers;

/// Runs until the member is removed or stops. It is no job, because a removal stops the jobs at the same moment.
pub(super) async fn run(signals: StopSignals, endpoints: HttpEndpoints, peers: Peers) {
    let StopSignals { presence, mut stopping, .. } = signals;
    let (mut sickness, endpoints) = (endpoints.consensus.sickness(), Arc::new(endpoints));
    loop {
        presence.set(sickness.borrow_and_update().then(|| Absence::Sickness(endpoints.clone())));
        tokio::select! {
            biased;
            () = peers.learn_of_removal() => return presence.set(Some(Absence::Removal(endpoints))),
            _ = stopping.wait_for(|stopping| *stopping) => return,
            Ok(()) = sickness.changed() => {}
        }
    }
}
