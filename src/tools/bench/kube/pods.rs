//! Simulates the lifecycle of pods. Each pod causes five writes and five events, and is then deleted.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};
use tonic::Status;

use super::KubeOptions;
use super::caller::{KubeCaller, Object, undecodable};
use super::events::{self, EventWriter};
use super::lists::{self, ListOptions};
use crate::wire::KeyValue;

/// The time between two changes of a pod.
const STEP: Duration = Duration::from_millis(200);
const NAMESPACES: u64 = 100;

pub fn key(number: u64) -> String {
    format!("/registry/pods/namespace-{:02}/pod-{number:08}", number % NAMESPACES)
}

fn parse_number(key: &[u8]) -> Option<u64> {
    str::from_utf8(key).ok()?.rsplit_once("/pod-")?.1.parse().ok()
}

/// The pods that new pods will replace, oldest first, and the number of the next new pod. Each receiver yields its pod
/// once that pod is ready.
pub struct RunningPods {
    oldest_first: VecDeque<oneshot::Receiver<Object>>,
    next: u64,
}

impl RunningPods {
    /// Returns an empty queue. New pods then replace no other pod, and each is deleted at the end of its own lifecycle.
    pub fn none(next: u64) -> Self {
        Self { oldest_first: VecDeque::new(), next }
    }

    /// Lists the pods that are already in the store, and queues them for replacement.
    ///
    /// # Errors
    /// When they cannot be listed.
    pub async fn stored(caller: &mut KubeCaller, options: &KubeOptions) -> Result<Self, Status> {
        let mut pods = Vec::new();
        let list = ListOptions { keys_only: true, ..options.lists() };
        lists::read(caller, "pods", list, &mut |pair| {
            let pair: KeyValue = prost::Message::decode(pair).map_err(undecodable)?;
            pods.extend(parse_number(&pair.key).map(|number| (number, pair.mod_revision)));
            Ok(())
        })
        .await?;
        pods.sort_unstable();
        let mut running = Self::none(pods.last().map_or(0, |(number, _)| number + 1));
        for (number, revision) in pods {
            let (sender, receiver) = oneshot::channel();
            drop(sender.send(Object { key: key(number).into(), revision }));
            running.oldest_first.push_back(receiver);
        }
        Ok(running)
    }
}

/// Creates pods at the rate given by `--churn`.
pub async fn run(caller: KubeCaller, events: EventWriter, options: KubeOptions, mut running: RunningPods) {
    let mut starts = interval(Duration::from_secs_f64(1.0 / options.churn));
    let mut lifecycles = JoinSet::new();
    for number in running.next..u64::MAX {
        starts.tick().await;
        while lifecycles.try_join_next().is_some() {}
        let (started, new_pod) = oneshot::channel();
        running.oldest_first.push_back(new_pod);
        let replaced = running.oldest_first.pop_front().expect("a pod was just added");
        let pod = Pod { caller: caller.clone(), events: events.clone(), number, bytes: options.object_size };
        lifecycles.spawn(pod.run_lifecycle(started, replaced));
    }
}

struct Pod {
    caller: KubeCaller,
    events: EventWriter,
    number: u64,
    bytes: usize,
}

impl Pod {
    /// Creates the pod and updates it as it is bound, started and ready. Then marks the pod that it replaces as
    /// deleted, and deletes that pod.
    async fn run_lifecycle(mut self, started: oneshot::Sender<Object>, replaced: oneshot::Receiver<Object>) {
        let mut pod = self.caller.create("create pod", key(self.number), self.bytes, 0).await;
        let last = events::PER_POD - 1;
        for step in 0..last {
            self.step(&mut pod, step).await;
        }
        // Errors on `started` and `replaced` are ignored, because their other ends are dropped only when the benchmark
        // phase has ended.
        drop(started.send(pod));
        let Ok(mut replaced) = replaced.await else { return };
        self.step(&mut replaced, last).await;
        sleep(STEP).await;
        self.caller.delete("delete pod", replaced).await;
    }

    async fn step(&mut self, pod: &mut Object, step: u64) {
        sleep(STEP).await;
        if step > 0 {
            self.caller.update("update pod", pod, self.bytes, 0).await;
        }
        self.events.create(self.number, step).await;
    }
}
