//! A gRPC connection that writes and watches one prefix, and pings like gRPC for Go.
//!
//! Go estimates the bandwidth with a ping whenever data arrives and no ping is pending. At low rates, that wakes the
//! server once more for each response. tonic cannot send such pings, so this client uses h2 directly.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use decklog::internal::wire::etcdserverpb as pb;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, PingPong, RecvStream, SendStream};
use prost::Message;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

/// kube-apiserver pings a connection that has been inactive for this long.
pub const KEEPALIVE_TIME: Duration = Duration::from_secs(30);
/// A gRPC message starts with a compression flag and its length.
const HEADER_BYTES: usize = 5;

pub struct Connection {
    endpoint: String,
    prefix: String,
    requests: SendRequest<Bytes>,
    activity: Arc<Activity>,
    /// The tasks for the transport, the watch and the pings. A task exits only on failure, and returns the error.
    tasks: JoinSet<String>,
}

#[derive(Default)]
struct Activity {
    has_data: Notify,
    events: AtomicUsize,
    pings: AtomicUsize,
}

/// The gRPC messages in one HTTP/2 response body.
struct Responses {
    body: RecvStream,
    /// The error of a response that has only headers.
    header_error: Option<http::HeaderValue>,
    unread: BytesMut,
    activity: Arc<Activity>,
}

impl Connection {
    /// Connects and creates the watch. `first_ping` is the delay of the first keepalive ping.
    pub async fn open(
        endpoint: &str,
        tls: &TlsConnector,
        prefix: String,
        first_ping: Duration,
    ) -> Result<Self, Box<dyn Error>> {
        let socket = TcpStream::connect(endpoint.trim_start_matches("https://")).await?;
        socket.set_nodelay(true)?;
        let stream = tls.connect("127.0.0.1".try_into()?, socket).await?;
        let (requests, mut transport) = h2::client::handshake(stream).await?;
        let pings = transport.ping_pong().expect("nobody has taken it from a new connection");
        let mut tasks = JoinSet::new();
        tasks.spawn(async { format!("a connection closed: {:?}", transport.await) });
        let mut this =
            Self { endpoint: endpoint.to_owned(), prefix, requests, activity: Arc::default(), tasks };
        this.watch().await?;
        this.tasks.spawn(send_pings(pings, Arc::clone(&this.activity), first_ping));
        Ok(this)
    }

    /// Sends a transaction like those of Kubernetes, but with a comparison that always holds.
    pub async fn write(&self, key: u32, value: Bytes) -> Result<(), Box<dyn Error>> {
        use pb::request_op::Request::{RequestPut, RequestRange};
        let key = Bytes::from(format!("{}/default/object-{key}", self.prefix));
        let compare = pb::Compare {
            result: pb::compare::CompareResult::Greater.into(),
            target: pb::compare::CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(-1)),
            ..Default::default()
        };
        let put = RequestPut(pb::PutRequest { key: key.clone(), value, ..Default::default() });
        let get = RequestRange(pb::RangeRequest { key, ..Default::default() });
        let [success, failure] = [put, get].map(|request| vec![pb::RequestOp { request: Some(request) }]);
        let (response, mut body) = self.call("KV/Txn").await?;
        body.send_data(encode(&pb::TxnRequest { compare: vec![compare], success, failure }), true)?;
        let mut responses = self.responses(response).await?;
        if !responses.next::<pb::TxnResponse>().await?.succeeded {
            return Err("the comparison of a transaction failed".into());
        }
        // Dropping the stream before its end would reset it.
        while responses.body.data().await.transpose()?.is_some() {}
        Ok(())
    }

    /// # Errors
    /// The connection has closed, or its watch or a ping has failed.
    pub fn check(&mut self) -> Result<(), Box<dyn Error>> {
        self.tasks.try_join_next().map_or(Ok(()), |failure| Err(failure?.into()))
    }

    pub fn events(&self) -> usize {
        self.activity.events.load(Ordering::Relaxed)
    }

    pub fn pings(&self) -> usize {
        self.activity.pings.load(Ordering::Relaxed)
    }

    async fn watch(&mut self) -> Result<(), Box<dyn Error>> {
        let [key, range_end] = ['/', '0'].map(|last| Bytes::from(format!("{}{last}", self.prefix)));
        let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let (response, mut body) = self.call("Watch/Watch").await?;
        body.send_data(encode(&pb::WatchRequest { request_union }), false)?;
        let mut responses = self.responses(response).await?;
        let _created: pb::WatchResponse = responses.next().await?;
        self.tasks.spawn(async move {
            let _kept_open = body;
            loop {
                let events = match responses.next::<pb::WatchResponse>().await {
                    Ok(response) if !response.canceled => response.events.len(),
                    Ok(response) => return format!("a watch was canceled: {}", response.cancel_reason),
                    Err(error) => return format!("a watch failed: {error}"),
                };
                responses.activity.events.fetch_add(events, Ordering::Relaxed);
            }
        });
        Ok(())
    }

    async fn call(&self, method: &str) -> Result<(ResponseFuture, SendStream<Bytes>), Box<dyn Error>> {
        let request = http::Request::post(format!("{}/etcdserverpb.{method}", self.endpoint))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        Ok(self.requests.clone().ready().await?.send_request(request, false)?)
    }

    async fn responses(&self, response: ResponseFuture) -> Result<Responses, h2::Error> {
        let (mut head, body) = response.await?.into_parts();
        let header_error = head.headers.remove("grpc-message");
        Ok(Responses { body, header_error, unread: BytesMut::new(), activity: Arc::clone(&self.activity) })
    }
}

impl Responses {
    async fn next<T: Message + Default>(&mut self) -> Result<T, Box<dyn Error>> {
        loop {
            if let Some([_, length @ ..]) = self.unread.first_chunk::<HEADER_BYTES>() {
                let end = HEADER_BYTES + u32::from_be_bytes(*length) as usize;
                if end <= self.unread.len() {
                    return Ok(T::decode(self.unread.split_to(end).freeze().slice(HEADER_BYTES..))?);
                }
            }
            let Some(data) = self.body.data().await.transpose()? else {
                let mut trailers = self.body.trailers().await?.unwrap_or_default();
                let cause = trailers.remove("grpc-message").or(self.header_error.take());
                return Err(format!("the server ended a request: {cause:?}").into());
            };
            self.body.flow_control().release_capacity(data.len())?;
            self.unread.extend_from_slice(&data);
            // Triggers a ping. While a ping is pending, `send_pings` is not waiting, so this has no effect.
            self.activity.has_data.notify_waiters();
        }
    }
}

async fn send_pings(mut pings: PingPong, activity: Arc<Activity>, mut keepalive: Duration) -> String {
    loop {
        tokio::select! {
            () = activity.has_data.notified() => {}
            () = tokio::time::sleep(keepalive) => keepalive = KEEPALIVE_TIME,
        }
        if let Err(error) = pings.ping(Ping::opaque()).await {
            return format!("a ping failed: {error}");
        }
        activity.pings.fetch_add(1, Ordering::Relaxed);
    }
}

fn encode(message: &impl Message) -> Bytes {
    let mut framed = vec![0];
    framed.put_u32(message.encoded_len() as u32);
    message.encode(&mut framed).expect("a vector grows as needed");
    framed.into()
}
