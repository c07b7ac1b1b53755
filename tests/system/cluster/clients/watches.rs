//! A load client that watches keys. After it loses a stream, it resumes at the same or another member, until it has all
//! events.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use decklog::internal::wire::etcdserverpb as pb;
use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::checker::history::{Session, WatchResponse, Watcher};
use crate::cluster::let_time_pass;
use crate::cluster::members::channel;
use crate::cluster::recorder::{Recorder, is_expected};

/// How often a watcher requests its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(50);

pub struct WatchLoad {
    pub member: usize,
    pub urls: Vec<String>,
    pub random: SmallRng,
    pub recorder: Arc<Recorder>,
    pub create: pb::WatchCreateRequest,
    pub watcher: Watcher,
    /// The watcher stops when it has all events through this revision.
    pub last_revision: Arc<AtomicI64>,
}

impl WatchLoad {
    pub async fn run(mut self) {
        while !self.has_all_events() {
            let mut session = Session {
                member: self.member as u64,
                start_ns: self.recorder.now_ns(),
                request: (&self.create).into(),
                responses: Vec::new(),
            };
            let ended = self.watch(&mut session).await;
            self.watcher.sessions.push(session);
            if let Err(status) = ended {
                assert!(is_expected(&status), "a watch failed with an unexpected error: {status}");
                let_time_pass(PAUSE_AFTER_FAILURE).await;
            }
            self.create.start_revision = match self.watcher.next_revision() {
                0 => self.create.start_revision,
                next => next,
            };
            if self.random.random_range(0..3) == 0 {
                self.member = self.random.random_range(0..self.urls.len());
            }
        }
        self.recorder.add_watcher(self.watcher);
    }

    fn has_all_events(&self) -> bool {
        self.watcher.next_revision() > self.last_revision.load(Ordering::Relaxed)
    }

    /// Watches until the stream breaks or all events have arrived.
    async fn watch(&self, session: &mut Session) -> Result<(), Status> {
        let (requests, receiver) = mpsc::channel(4);
        let create = RequestUnion::CreateRequest(self.create.clone());
        requests.try_send(request(create)).expect("the channel has room");
        let mut client = WatchClient::new(channel(&self.urls[self.member]));
        let opened = tokio::time::timeout(
            crate::cluster::recorder::TIMEOUT,
            client.watch(ReceiverStream::new(receiver)),
        );
        let opened = opened.await.map_err(|_elapsed| Status::cancelled("the watch took too long to open"))?;
        let mut responses = opened?.into_inner();
        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
        let mut last_seen = 0;
        loop {
            let message = tokio::select! {
                message = responses.message() => message?,
                _ = progress.tick() => {
                    // While the request stream is full, the request is dropped. The next tick sends another one.
                    drop(requests.try_send(request(RequestUnion::ProgressRequest(Default::default()))));
                    continue;
                }
            };
            let Some(message) = message else { return Err(Status::unavailable("the stream ended")) };
            let response = WatchResponse::new(self.recorder.now_ns(), &message);
            last_seen = response.delivered_through().unwrap_or(0).max(last_seen);
            session.responses.push(response);
            if message.canceled || last_seen >= self.last_revision.load(Ordering::Relaxed) {
                return Ok(());
            }
        }
    }
}

fn request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(union) }
}
