//! A minimal server, called the *floor*, that does the least work required of any durable server built on tonic. It
//! decodes each request, appends writes to a file, issues one fsync for all pending writes, responds, and sends each
//! event. Its CPU usage shows how much further tuning could gain.
//!
//! It has no raft, index or history. Every comparison succeeds, every read is empty, no lease expires, and events lack
//! the previous value. It has a single thread, because waking another one costs CPU.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use decklog::internal::wire::etcdserverpb::request_op::Request as Operation;
use decklog::internal::wire::etcdserverpb::watch_request::RequestUnion;
use decklog::internal::wire::{
    EncodedEvent, EncodedKeyValue, Event, EventType, KeyValue, MessageCodec, etcdserverpb as pb,
};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};

/// With this flag, the benchmark binary runs as the minimal server. It reads `--data-dir` and `--listen-client-urls`,
/// and ignores etcd's other flags.
pub const FLAG: &str = "--floor";
/// The size of the log file, which is used as a ring. It is preallocated, so an fsync writes no metadata.
const FILE_BYTES: u64 = 64 << 20;
const PAGE: [u8; 4096] = [0; 4096];
const QUEUED: usize = 4096;
/// HTTP/2 windows that no load fills.
const WINDOW_BYTES: u32 = 16 << 20;

type Events = mpsc::Sender<Result<pb::WatchResponse, Status>>;
type WorkQueue = mpsc::Sender<Work>;
type HttpResponse = http::Response<tonic::body::Body>;

enum Work {
    /// The changes of a request, and the caller that waits for their revision.
    Write(Vec<(EventType, KeyValue)>, oneshot::Sender<i64>),
    Watch(pb::WatchCreateRequest, Events),
}

/// Serves until the process is killed.
///
/// # Errors
/// A flag is missing, or the file or the port fails.
pub async fn serve() -> Result<(), Box<dyn std::error::Error>> {
    let flag = |name: &str| {
        let found = std::env::args().find_map(|arg| arg.strip_prefix(name).map(str::to_owned));
        found.ok_or_else(|| format!("the floor needs {name}"))
    };
    let file = create_ring(Path::new(&flag("--data-dir=")?))?;
    let listener = TcpListener::bind(flag("--listen-client-urls=http://")?).await?;
    let (queue, work) = mpsc::channel(QUEUED);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            drop(socket.set_nodelay(true));
            let queue = queue.clone();
            let calls = hyper::service::service_fn(move |request| call(queue.clone(), request));
            let mut http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            http.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
            http.max_concurrent_streams(None).auto_date_header(false);
            tokio::spawn(http.serve_connection(TokioIo::new(socket), calls));
        }
    });
    Ok(tokio::spawn(write_batches(file, work)).await??)
}

fn create_ring(directory: &Path) -> std::io::Result<File> {
    std::fs::create_dir_all(directory)?;
    let file = File::create(directory.join("log"))?;
    // Write single pages. After longer writes, Linux would cache the file in large folios, and each fsync would process
    // a whole folio.
    (0..FILE_BYTES).step_by(PAGE.len()).try_for_each(|offset| file.write_all_at(&PAGE, offset))?;
    file.sync_all()?;
    Ok(file)
}

async fn write_batches(file: File, mut queue: mpsc::Receiver<Work>) -> std::io::Result<()> {
    let (mut batch, mut record, mut watchers) = (Vec::new(), Vec::new(), Vec::new());
    let (mut offset, mut revision) = (0, 1);
    while queue.recv_many(&mut batch, QUEUED).await > 0 {
        // Let the connection tasks run, so that requests that have already arrived join this batch.
        tokio::task::yield_now().await;
        batch.extend(std::iter::from_fn(|| queue.try_recv().ok()));
        let (mut callers, mut events) = (Vec::new(), Vec::new());
        record.clear();
        for work in batch.drain(..) {
            match work {
                Work::Watch(create, stream) => watchers.push((create, stream)),
                Work::Write(changes, caller) => {
                    revision += 1;
                    callers.push((caller, revision));
                    for (kind, pair) in changes {
                        let kv = EncodedKeyValue::from(&KeyValue { mod_revision: revision, ..pair.clone() });
                        record.extend_from_slice(kv.as_bytes());
                        events.push((pair.key, Event { r#type: kind.into(), kv: Some(kv), prev_kv: None }));
                    }
                }
            }
        }
        if offset + record.len() as u64 > FILE_BYTES {
            offset = 0;
        }
        file.write_all_at(&record, offset)?;
        file.sync_data()?;
        offset += record.len() as u64;
        for (caller, revision) in callers {
            let _may_have_left = caller.send(revision);
        }
        for (key, event) in events {
            for (_, stream) in watchers.iter().filter(|(watched, _)| has_key(watched, &key)) {
                let events = vec![EncodedEvent::from(&event)];
                let response = pb::WatchResponse { header: header(revision), events, ..Default::default() };
                drop(stream.send(Ok(response)).await);
            }
        }
    }
    Ok(())
}

fn has_key(watched: &pb::WatchCreateRequest, key: &Bytes) -> bool {
    *key == watched.key || (&watched.key..&watched.range_end).contains(&key)
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..Default::default() })
}

async fn call(queue: WorkQueue, request: http::Request<Incoming>) -> Result<HttpResponse, !> {
    Ok(match request.uri().path() {
        "/etcdserverpb.KV/Put" => {
            unary(request, async move |put| {
                let header = write(&queue, vec![Operation::RequestPut(put)]).await?;
                Ok(pb::PutResponse { header, ..Default::default() })
            })
            .await
        }
        "/etcdserverpb.KV/Txn" => {
            unary(request, async move |txn: pb::TxnRequest| {
                let operations = txn.success.into_iter().filter_map(|operation| operation.request);
                let header = write(&queue, operations.collect()).await?;
                Ok(pb::TxnResponse { header, succeeded: true, ..Default::default() })
            })
            .await
        }
        "/etcdserverpb.Lease/LeaseGrant" => {
            unary(request, async move |grant: pb::LeaseGrantRequest| {
                let put = pb::PutRequest { value: grant.encode_to_vec().into(), ..Default::default() };
                let header = write(&queue, vec![Operation::RequestPut(put)]).await?;
                Ok(pb::LeaseGrantResponse { header, id: 1, ttl: grant.ttl, ..Default::default() })
            })
            .await
        }
        // The responses of these calls all begin with a header, and need nothing else.
        "/etcdserverpb.KV/Range" | "/etcdserverpb.KV/Compact" | "/etcdserverpb.Maintenance/Status" => {
            unary(request, async |(): ()| Ok(pb::CompactionResponse { header: header(1) })).await
        }
        "/etcdserverpb.Watch/Watch" => {
            let watch = Once(Some(move |requests| watch(queue, requests)));
            Grpc::new(MessageCodec::default()).streaming(watch, request).await
        }
        _ => Status::unimplemented("the floor lacks this call").into_http(),
    })
}

async fn write(queue: &WorkQueue, operations: Vec<Operation>) -> Result<Option<pb::ResponseHeader>, Status> {
    let changes = operations.into_iter().filter_map(|operation| match operation {
        Operation::RequestPut(pb::PutRequest { key, value, lease, .. }) => {
            Some((EventType::Put, KeyValue { key, value, lease, ..Default::default() }))
        }
        Operation::RequestDeleteRange(pb::DeleteRangeRequest { key, .. }) => {
            Some((EventType::Delete, KeyValue { key, ..Default::default() }))
        }
        _ => None,
    });
    let (caller, revision) = oneshot::channel();
    // If the writer task has exited, the failed send drops `caller`, and awaiting `revision` reports the error.
    drop(queue.send(Work::Write(changes.collect(), caller)).await);
    revision.await.map(header).map_err(|error| Status::internal(error.to_string()))
}

async fn watch(
    queue: WorkQueue,
    mut requests: Streaming<pb::WatchRequest>,
) -> Result<ReceiverStream<Result<pb::WatchResponse, Status>>, Status> {
    let (stream, responses) = mpsc::channel(QUEUED);
    tokio::spawn(async move {
        while let Some(Ok(request)) = requests.next().await {
            let mut response = pb::WatchResponse { header: header(1), ..Default::default() };
            if let Some(RequestUnion::CreateRequest(create)) = request.request_union {
                response.created = queue.send(Work::Watch(create, stream.clone())).await.is_ok();
            }
            drop(stream.send(Ok(response)).await);
        }
    });
    Ok(ReceiverStream::new(responses))
}

async fn unary<In, Out, F>(request: http::Request<Incoming>, handle: impl FnOnce(In) -> F) -> HttpResponse
where
    In: Message + Default + 'static,
    Out: Message + 'static,
    F: Future<Output = Result<Out, Status>> + Send + 'static,
{
    Grpc::new(MessageCodec::<Out, In>::default()).unary(Once(Some(handle)), request).await
}

/// Wraps the handler of a single call in the `Service` trait that tonic requires.
struct Once<H>(Option<H>);

impl<In, Out, H, F> tower_service::Service<Request<In>> for Once<H>
where
    H: FnOnce(In) -> F,
    F: Future<Output = Result<Out, Status>>,
{
    type Response = Response<Out>;
    type Error = Status;
    type Future = futures_util::future::MapOk<F, fn(Out) -> Response<Out>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Status>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<In>) -> Self::Future {
        let handle = self.0.take().expect("tonic calls a service once");
        futures_util::TryFutureExt::map_ok(handle(request.into_inner()), Response::new)
    }
}
