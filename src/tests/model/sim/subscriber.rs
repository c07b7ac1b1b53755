//! A watch client that outlives crashes of its member. After each crash, it resumes from the revision after its last
//! event, and must receive every event exactly once. No event that it saw before a crash may be lost in that crash.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use rand::RngExt;

use crate::base::budget::Account;
use crate::pipeline::watch::{
    ALL_WATCHERS, HubHandle, HubResponse, StreamRequests, StreamResponses, WatchCreate, WatchOptions,
};
use crate::tests::model::naive::NaiveModel;
use crate::tests::model::operations::OpGenerator;
use crate::tests::model::watching::watcher::{EventCounts, Watcher, key_of};

const WATCHERS: i64 = 4;

/// A watcher, with the create request that is resent after each restart of the member.
struct Subscription {
    create: WatchCreate,
    watcher: Option<Watcher>,
}

#[derive(Default)]
pub struct Subscriber {
    stream: Option<(StreamRequests, StreamResponses)>,
    subscriptions: BTreeMap<i64, Subscription>,
    pub counts: EventCounts,
    pub compacted: u64,
    pub progress: u64,
}

/// Returns the output of a future that must be ready immediately.
fn poll_ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => panic!("the hub's queue is full after a few requests"),
    }
}

impl Subscriber {
    /// Opens a new watch stream on a member, and resumes each watcher after its last event. Missing watchers are
    /// created with `random_create`.
    pub fn resume(
        &mut self,
        watches: &HubHandle,
        naive: &NaiveModel,
        mut random_create: impl FnMut(i64) -> WatchCreate,
    ) {
        let stream = poll_ready(watches.open(Account::internal())).expect("the hub runs");
        for id in 1..=WATCHERS {
            let new = || Subscription { create: random_create(id), watcher: None };
            let subscription = self.subscriptions.entry(id).or_insert_with(new);
            if let Some(watcher) = &subscription.watcher {
                assert!(
                    watcher.delivered_through <= naive.revision().max(watcher.start - 1),
                    "the watcher has seen an event that the crash lost"
                );
                subscription.create.start_revision = watcher.delivered_through + 1;
            }
            // Discard the old watcher state, because its position may count revisions that the crash lost.
            subscription.watcher = None;
            poll_ready(stream.0.create(subscription.create.clone())).expect("the hub runs");
        }
        self.stream = Some(stream);
    }

    pub fn request_progress(&mut self) {
        if let Some((requests, _)) = &self.stream {
            poll_ready(requests.progress()).expect("the hub runs");
        }
    }

    /// Reads and checks up to `limit` responses, including those that a stopped member left in the queue. Returns the
    /// number read.
    pub fn read(&mut self, naive: &NaiveModel, limit: usize) -> usize {
        for count in 0..limit {
            let Some((_, responses)) = &mut self.stream else {
                return count;
            };
            match responses.poll_next(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(queued)) => self.check_response(naive, queued.into_response()),
                Poll::Ready(None) => self.stream = None,
                Poll::Pending => return count,
            }
        }
        limit
    }

    fn check_response(&mut self, naive: &NaiveModel, response: HubResponse) {
        match response {
            HubResponse::Created { id, revision } => {
                let subscription = self.subscriptions.get_mut(&id).expect("the watcher was requested");
                subscription.watcher = Some(Watcher::new(&subscription.create, revision.0));
            }
            HubResponse::Events { id, revision, events, .. } => {
                let subscription = self.subscriptions.get_mut(&id).expect("the watcher was requested");
                let watcher = subscription.watcher.as_mut().expect("the watcher was created");
                watcher.check_events(naive, revision.0, &events, &mut self.counts);
            }
            HubResponse::Compacted { id, compacted } => {
                let subscription = self.subscriptions.remove(&id).expect("the watcher was requested");
                subscription.watcher.expect("the watcher was created").check_compacted(naive, compacted.0);
                self.compacted += 1;
            }
            HubResponse::Progress { id: ALL_WATCHERS, revision } => {
                let watchers = self.subscriptions.values_mut().filter_map(|known| known.watcher.as_mut());
                watchers.for_each(|watcher| watcher.check_progress(naive, revision.0));
                self.progress += 1;
            }
            other => panic!("unexpected response {other:?}"),
        }
    }

    /// Checks that no watcher is missing an event. Call this after all responses have been read.
    pub fn check_complete(&self, naive: &NaiveModel) {
        for (id, subscription) in &self.subscriptions {
            let watcher = subscription.watcher.as_ref().expect("the watcher was created");
            let missing = watcher.next_required(naive);
            assert!(missing.is_none(), "watcher {id} has not received {missing:?}");
        }
    }
}

/// Returns a random, valid watch request for the keys that the operation generator writes.
pub fn random_create(naive: &NaiveModel, ops: &mut OpGenerator, id: i64) -> WatchCreate {
    loop {
        let (key, range_end) = ops.range_of_keys();
        let random = &mut ops.random;
        let start = random.random_range(naive.compacted.max(1)..=naive.revision() + 2);
        let start_revision = if random.random() { 0 } else { start };
        let options = WatchOptions {
            no_put: random.random_ratio(1, 6),
            no_delete: random.random_ratio(1, 6),
            previous: random.random(),
            ..WatchOptions::default()
        };
        let create = WatchCreate { key, range_end, start_revision, id, wants: options };
        let end = &create.range_end;
        if end.is_empty() || end.as_ref() == [0] || key_of(&create) < *end {
            return create;
        }
    }
}
