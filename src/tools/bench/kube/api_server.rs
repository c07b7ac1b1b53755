//! Simulates the watch cache of a Kubernetes API server, which lists each resource and then watches it on its own
//! stream.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc::{self, Sender};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::caller::{KubeCaller, undecodable};
use super::lists::{self, ListOptions};
use super::phase::LatencySample;
use super::{requests, values};
use crate::tools::bench::cases::WATCH;
use crate::tools::bench::client::ResponseMessages;

/// The resources that the simulated cluster changes frequently.
pub const BUSY: [&str; 4] = ["events", "leases", "minions", "pods"];
/// The other resources that an API server watches. They rarely or never change during a run.
const QUIET: [&str; 54] = [
    "apiextensions.k8s.io/customresourcedefinitions",
    "apiregistration.k8s.io/apiservices",
    "certificatesigningrequests",
    "clusterrolebindings",
    "clusterroles",
    "clustertrustbundles",
    "configmaps",
    "controllerrevisions",
    "controllers",
    "cronjobs",
    "csidrivers",
    "csinodes",
    "csistoragecapacities",
    "daemonsets",
    "deployments",
    "deviceclasses",
    "devicetaintrules",
    "endpointslices",
    "flowschemas",
    "horizontalpodautoscalers",
    "ingress",
    "ingressclasses",
    "ipaddresses",
    "jobs",
    "leasecandidates",
    "limitranges",
    "masterleases",
    "mutatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
    "mutatingwebhookconfigurations",
    "namespaces",
    "networkpolicies",
    "persistentvolumeclaims",
    "persistentvolumes",
    "poddisruptionbudgets",
    "podtemplates",
    "priorityclasses",
    "prioritylevelconfigurations",
    "replicasets",
    "resourceclaims",
    "resourceclaimtemplates",
    "resourcequotas",
    "resourceslices",
    "rolebindings",
    "roles",
    "runtimeclasses",
    "secrets",
    "serviceaccounts",
    "servicecidrs",
    "services/endpoints",
    "services/specs",
    "statefulsets",
    "storageclasses",
    "validatingwebhookconfigurations",
];
/// How often a watch on a frequently changing resource requests a progress notification. An API server sends such
/// requests to serve consistent lists from its cache.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the resource of each watch to open. Each frequently changing resource appears `informers` times, and every
/// other resource once.
pub fn watched_resources(informers: usize) -> Vec<&'static str> {
    let busy = BUSY.into_iter().cycle().take(BUSY.len() * informers);
    busy.chain(QUIET).collect()
}

/// Returns the resource whose keys are counted in this iteration, cycling through the resources that rarely change.
pub fn resource_to_count(iteration: usize) -> &'static str {
    QUIET[iteration % QUIET.len()]
}

/// An open watch on one resource.
pub struct Informer {
    responses: ResponseMessages,
    requests: Sender<Bytes>,
    is_busy: bool,
}

/// Lists a resource, and watches it from the next revision. If `list` is `None`, skips the list and watches only new
/// changes.
///
/// # Errors
/// When the list or the watch fails.
pub async fn list_and_watch(
    mut caller: KubeCaller,
    resource: &'static str,
    list: Option<ListOptions>,
) -> Result<Informer, Status> {
    let start = match list {
        Some(list) => lists::read(&mut caller, resource, list, &mut |_| Ok(())).await? + 1,
        None => 0,
    };
    let started = Instant::now();
    let (requests, messages) = mpsc::channel(1);
    let ended = || Status::unknown("the watch ended immediately");
    requests.try_send(requests::watch(resource, start)).map_err(|_full| ended())?;
    let mut responses = caller.client.stream(WATCH, ReceiverStream::new(messages)).await?;
    responses.message().await?.ok_or_else(ended)?;
    caller.report(LatencySample { request: "watch", items: 0, outcome: Ok(started.elapsed()) }).await;
    Ok(Informer { responses, requests, is_busy: BUSY.contains(&resource) })
}

impl Informer {
    /// Reports a latency sample for each event, measured from when the write that caused it was sent.
    pub async fn run(mut self, samples: Sender<LatencySample>, clock: Instant) {
        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
        loop {
            let response = tokio::select! {
                response = self.responses.message() => response,
                _ = progress.tick(), if self.is_busy => {
                    // If the queue is full, it already holds a progress request, so this one can be dropped.
                    drop(self.requests.try_send(requests::progress()));
                    continue;
                }
            };
            let ended = || Status::unknown("the watch ended");
            let response = response.and_then(|response| response.ok_or_else(ended));
            let values = response
                .and_then(|response| requests::new_values(response).map_err(undecodable)?.ok_or_else(ended));
            let now = clock.elapsed();
            let values = match values {
                Ok(values) => values,
                Err(status) => {
                    drop(
                        samples
                            .send(LatencySample { request: "event", items: 0, outcome: Err(status) })
                            .await,
                    );
                    return;
                }
            };
            for sent in values.iter().filter_map(|value| values::sent(value)) {
                let outcome = Ok(now.saturating_sub(sent));
                drop(samples.send(LatencySample { request: "event", items: 1, outcome }).await);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_api_server_watches_each_resource_once() {
        let mut resources = watched_resources(1);
        assert_eq!(resources.len(), 58);
        resources.sort_unstable();
        resources.dedup();
        assert_eq!(resources.len(), 58);
        assert_eq!(watched_resources(3).iter().filter(|resource| **resource == "pods").count(), 3);
    }
}
