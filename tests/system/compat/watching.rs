//! The watch streams of one side of a comparison. They run the watch steps of an operation sequence and record all
//! responses. Every server must deliver all events within a deadline, and the events of a revision together.

mod expected;
mod log;

use std::time::Duration;

use decklog::internal::wire::etcdserverpb::watch_client::WatchClient;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::compat::resolve::Resolver;
use log::StreamLog;
pub use log::{Deliveries, first_difference};

/// The time for a server to deliver its events.
const DELIVERY_DEADLINE: Duration = Duration::from_secs(30);
/// The time between two progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
const REQUEST_QUEUE: usize = 16;

/// Stream indexes. Watches are grouped into streams by start revision, because whether a server responds to a progress
/// request depends on the start revisions of all watches on the stream.
pub const PAST: usize = 0;
pub const FUTURE: usize = 1;
pub const COMPACTED: usize = 2;
/// The stream with a single watch on all keys from the start of the sequence. It shows the events that the other
/// watches must deliver.
const REFERENCE: usize = 3;
/// Each stream has its own channel.
pub const STREAMS: usize = 4;

pub struct WatchStreams {
    streams: [Stream; STREAMS],
}

struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Responses,
    log: StreamLog,
}

/// etcd sends the headers of a stream with its first response only. The stream is opening until then.
enum Responses {
    Opening(JoinHandle<Result<Response<Streaming<WatchResponse>>, Status>>),
    Open(Box<Streaming<WatchResponse>>),
}

impl WatchStreams {
    /// Opens the streams when the store is at `revision`. No watch will start before `start`.
    pub async fn open(channels: [Channel; STREAMS], start: i64, revision: i64) -> Result<Self, Status> {
        let mut opened = Self { streams: channels.map(Stream::open) };
        let everything = WatchCreateRequest {
            range_end: "\0".into(),
            start_revision: start,
            prev_kv: true,
            ..Default::default()
        };
        opened.streams[REFERENCE].create(everything, revision, false).await?;
        Ok(opened)
    }

    /// Creates a watch when the store is at `revision` and compacted at `compacted`.
    pub async fn create(
        &mut self,
        request: WatchCreateRequest,
        revision: i64,
        compacted: i64,
    ) -> Result<(), Status> {
        let stream = match request.start_revision {
            start if start < 0 || (start > 0 && start < compacted) => COMPACTED,
            start if start > 0 && start <= revision => PAST,
            _ => FUTURE,
        };
        self.streams[stream].create(request, revision, stream == COMPACTED).await?;
        if stream == PAST {
            self.wait_for_events(revision).await?;
            self.streams[PAST].wait_until_in_sync().await?;
        }
        Ok(())
    }

    pub async fn cancel(&mut self, stream: usize, id: i64) -> Result<(), Status> {
        self.streams[stream].cancel(id).await
    }

    /// Requests progress when the store is at `revision`. Waits for the response if the server must send one.
    pub async fn progress(&mut self, stream: usize, revision: i64) -> Result<(), Status> {
        self.streams[stream].progress(revision).await
    }

    /// Waits until every watch has delivered its events up to `revision`.
    pub async fn wait_for_events(&mut self, revision: i64) -> Result<(), Status> {
        let [streams @ .., reference] = &mut self.streams;
        reference.wait_until("the events of the reference watch", |log| log.has_reached(revision)).await?;
        let history = reference.log.history();
        for stream in streams {
            stream.wait_until("the events", |log| log.undelivered(&history).is_none()).await.map_err(
                |error| {
                    let undelivered = stream.log.undelivered(&history).unwrap_or_default();
                    Status::new(error.code(), format!("{}: {undelivered}", error.message()))
                },
            )?;
        }
        Ok(())
    }

    /// Returns everything that the streams have delivered, with placeholders for server-chosen lease IDs.
    pub fn deliveries(&self, resolver: &Resolver) -> Deliveries {
        self.streams.iter().map(|stream| stream.log.normalize(resolver)).collect()
    }
}

impl Stream {
    fn open(channel: Channel) -> Self {
        let (requests, queue) = mpsc::channel(REQUEST_QUEUE);
        let mut client = WatchClient::new(channel);
        let opening = tokio::spawn(async move { client.watch(ReceiverStream::new(queue)).await });
        Self { requests, responses: Responses::Opening(opening), log: StreamLog::default() }
    }

    async fn create(
        &mut self,
        request: WatchCreateRequest,
        revision: i64,
        must_cancel: bool,
    ) -> Result<(), Status> {
        self.log.add_create_request(request.clone(), revision, must_cancel);
        self.send(RequestUnion::CreateRequest(request)).await?;
        self.wait_until("the created answer", StreamLog::is_created).await
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: id })).await?;
        if self.log.is_open(id) {
            self.wait_until("the canceled answer", |log| !log.is_open(id)).await
        } else {
            Ok(())
        }
    }

    async fn progress(&mut self, revision: i64) -> Result<(), Status> {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await?;
        if !self.log.expects_progress_response(revision) {
            return Ok(());
        }
        let seen = self.log.progress_revisions().len();
        self.wait_until("the progress answer", |log| log.progress_revisions()[seen..].contains(&revision))
            .await
    }

    /// Repeats progress requests until the server responds, which it does only once all watches of the stream are in
    /// sync.
    async fn wait_until_in_sync(&mut self) -> Result<(), Status> {
        let seen = self.log.progress_revisions().len();
        self.log.start_polling();
        let deadline = tokio::time::Instant::now() + DELIVERY_DEADLINE;
        while self.log.has_open_watch() && self.log.progress_revisions().len() == seen {
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await?;
            match tokio::time::timeout(PROGRESS_INTERVAL, self.receive()).await {
                Ok(received) => received?,
                Err(_) if tokio::time::Instant::now() < deadline => {}
                Err(_) => {
                    return Err(Status::deadline_exceeded("the watches are not in sync within the deadline"));
                }
            }
        }
        Ok(())
    }

    async fn wait_until(&mut self, name: &str, is_done: impl Fn(&StreamLog) -> bool) -> Result<(), Status> {
        let receiving = async {
            while !is_done(&self.log) {
                self.receive().await?;
            }
            Ok(())
        };
        let late = || Status::deadline_exceeded(format!("the deadline passed before {name} came"));
        tokio::time::timeout(DELIVERY_DEADLINE, receiving).await.unwrap_or_else(|_| Err(late()))
    }

    async fn receive(&mut self) -> Result<(), Status> {
        let response = match &mut self.responses {
            Responses::Opening(opening) => {
                let opened = opening.await.expect("the task does not panic")?;
                self.responses = Responses::Open(Box::new(opened.into_inner()));
                return Ok(());
            }
            Responses::Open(responses) => responses.message().await?,
        };
        let response = response.ok_or_else(|| Status::unavailable("the watch stream ended"))?;
        self.log.add(response)
    }

    async fn send(&self, request: RequestUnion) -> Result<(), Status> {
        let request = WatchRequest { request_union: Some(request) };
        self.requests.send(request).await.map_err(|error| Status::unavailable(error.to_string()))
    }
}
