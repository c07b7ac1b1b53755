//! Sends calls by gRPC, JSON or WebSocket, and plain HTTP requests.

use bytes::Bytes;
use decklog::internal::api::GATEWAY_PATHS;
use decklog::internal::net::{Dialer, Target, Tls};
use decklog::internal::wire::RawCodec;
use decklog::internal::wire::etcdserverpb::WatchResponse;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{SinkExt, StreamExt, TryStreamExt};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use prost::Message;
use prost_reflect::MethodDescriptor;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{ALL_KX_GROUPS, default_provider};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};

use super::Outcome;
use super::scene::Interface;
use super::template;
use crate::certificates::Certificates;

/// More than any step sends before it reads a response.
const QUEUED_REQUESTS: usize = 1 << 16;
/// The client's connection preface, with an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Clones share the gRPC connection, but each opens its own for HTTP/1.
pub struct Connection {
    interface: Interface,
    address: String,
    grpc: Grpc<Channel>,
    http: Option<http1::SendRequest<Full<Bytes>>>,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
}

/// An open stream. Dropping it ends the call.
pub struct Call {
    method: MethodDescriptor,
    interface: Interface,
    requests: mpsc::Sender<Bytes>,
    /// The number of watch events in each response.
    pub responses: LocalBoxStream<'static, Outcome<usize>>,
}

impl Clone for Connection {
    fn clone(&self) -> Self {
        let (address, grpc, authorization) =
            (self.address.clone(), self.grpc.clone(), self.authorization.clone());
        Self { interface: self.interface, address, grpc, http: None, authorization }
    }
}

impl Interface {
    pub fn uses_json(self) -> bool {
        matches!(self, Self::Json | Self::Websocket)
    }
}

impl Connection {
    /// Connects on first use.
    pub fn new(interface: Interface, url: &str, tls: Tls) -> Outcome<Self> {
        let target = Target::of(url).ok_or("invalid URL")?;
        let address = target.authority();
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        let channel = endpoint.connect_with_connector_lazy(Dialer { target, tls });
        let grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        Ok(Self { interface, address, grpc, http: None, authorization: None })
    }

    /// Sends one request, reads all responses, and returns the last.
    pub async fn call(&mut self, method: &MethodDescriptor, request: Value) -> Outcome<Bytes> {
        let request = encode(self.interface, method, request)?;
        if self.interface.uses_json() {
            let response = self.http("POST", &gateway_path(method)?, request).await?;
            return Ok(response.collect().await?.to_bytes());
        }
        let (mut responses, mut last) =
            (self.grpc_call(method, stream::iter([request])).await?, Bytes::new());
        while let Some(response) = responses.message().await? {
            last = response;
        }
        Ok(last)
    }

    /// Opens a stream, and sends its first requests. With JSON over HTTP/1, no others can follow.
    pub async fn open(&mut self, method: MethodDescriptor, first: Vec<Value>) -> Outcome<Call> {
        let (requests, mut queued) = mpsc::channel(QUEUED_REQUESTS);
        let mut call =
            Call { method, interface: self.interface, requests, responses: stream::empty().boxed_local() };
        first.into_iter().try_for_each(|request| call.send(request))?;
        call.responses = match self.interface {
            Interface::Json => {
                let body: Vec<u8> = std::iter::from_fn(|| queued.try_recv().ok()).flatten().collect();
                json_lines(self.clone().http("POST", &gateway_path(&call.method)?, body.into()).await?)
            }
            Interface::Websocket => {
                let url = format!("ws://{}{}", self.address, gateway_path(&call.method)?);
                let (mut sink, messages) =
                    tokio_tungstenite::client_async(url, self.socket().await?).await?.0.split();
                tokio::spawn(async move {
                    while let Some(request) = queued.recv().await {
                        sink.send(String::from_utf8_lossy(&request).into_owned().into()).await?;
                    }
                    sink.close().await
                });
                messages.map(|message| json_events(&message?.into_data())).boxed_local()
            }
            _ => {
                let is_watch = call.method.full_name() == "etcdserverpb.Watch.Watch";
                let count = if call.method.is_client_streaming() { usize::MAX } else { 1 };
                let responses = self.grpc_call(&call.method, ReceiverStream::new(queued).take(count)).await?;
                responses
                    .map(
                        move |response| {
                            if is_watch { grpc_events(response?) } else { Ok(response.map(|_| 0)?) }
                        },
                    )
                    .boxed_local()
            }
        };
        Ok(call)
    }

    /// Fails unless the status shows success.
    pub async fn http(&mut self, verb: &str, path: &str, body: Bytes) -> Outcome<Response<Incoming>> {
        let mut request = Request::builder().method(verb).uri(path).header("host", &self.address);
        if path.starts_with("/v2/") {
            request = request.header("content-type", "application/x-www-form-urlencoded");
        }
        if let Some(authorization) = &self.authorization {
            request = request.header("authorization", authorization);
        }
        let mut sender = match self.http.take() {
            Some(sender) => sender,
            None => {
                let (sender, connection) = http1::handshake(TokioIo::new(self.socket().await?)).await?;
                tokio::spawn(connection);
                sender
            }
        };
        sender.ready().await?;
        let response = sender.send_request(request.body(Full::new(body))?).await?;
        self.http = Some(sender);
        match response.status() {
            status if status.is_success() => Ok(response),
            status => Err(format!("{path}: {status}: {:?}", response.collect().await?.to_bytes()).into()),
        }
    }

    /// Opens a TLS connection that offers only the named key exchange groups, and closes it once the server has begun
    /// HTTP/2. The client sends a key share only for the first group.
    pub async fn handshake(&self, certificates: &Certificates, groups: Vec<String>) -> Outcome {
        let find =
            |name: &String| ALL_KX_GROUPS.iter().find(|group| group.name().as_str() == Some(name)).copied();
        let kx_groups = groups.iter().map(find).collect::<Option<_>>().ok_or("unknown group")?;
        let connector = certificates.connector(CryptoProvider { kx_groups, ..default_provider() })?;
        let socket = self.socket().await?;
        let mut stream = connector.connect(socket.peer_addr()?.ip().into(), socket).await?;
        stream.write_all(HTTP2_PREFACE).await?;
        stream.read_u8().await?;
        Ok(stream.shutdown().await?)
    }

    async fn socket(&self) -> Outcome<TcpStream> {
        let socket = TcpStream::connect(&self.address).await?;
        socket.set_nodelay(true)?;
        Ok(socket)
    }

    async fn grpc_call(
        &mut self,
        method: &MethodDescriptor,
        requests: impl stream::Stream<Item = Bytes> + Send + 'static,
    ) -> Outcome<tonic::Streaming<Bytes>> {
        let mut request = tonic::Request::new(requests);
        if let Some(token) = &self.authorization {
            request.metadata_mut().insert("token", token.parse()?);
        }
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        self.grpc.ready().await?;
        Ok(self.grpc.streaming(request, path.try_into()?, RawCodec).await?.into_inner())
    }
}

impl Call {
    pub fn send(&mut self, request: Value) -> Outcome {
        Ok(self.requests.try_send(encode(self.interface, &self.method, request)?)?)
    }
}

fn encode(interface: Interface, method: &MethodDescriptor, mut request: Value) -> Outcome<Bytes> {
    template::to_json(&method.input(), &mut request)?;
    if interface.uses_json() {
        Ok(request.to_string().into())
    } else {
        template::encode(method.input(), request)
    }
}

fn gateway_path(method: &MethodDescriptor) -> Outcome<String> {
    let (path, ..) = GATEWAY_PATHS.iter().find(|(.., name)| *name == method.name()).ok_or("no JSON route")?;
    Ok(format!("/v3/{path}"))
}

/// Returns the number of events in each line of a streamed JSON response.
fn json_lines(response: Response<Incoming>) -> LocalBoxStream<'static, Outcome<usize>> {
    let mut line = Vec::new();
    let lines = response.into_data_stream().map_ok(move |chunk| {
        let mut counts = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(part);
            if part.ends_with(b"\n") {
                counts.push(json_events(&std::mem::take(&mut line)));
            }
        }
        stream::iter(counts)
    });
    lines.try_flatten().boxed_local()
}

fn json_events(response: &[u8]) -> Outcome<usize> {
    let text = str::from_utf8(response)?;
    if text.starts_with("{\"result\"") { Ok(text.matches("\"kv\":").count()) } else { Err(text.into()) }
}

fn grpc_events(response: Bytes) -> Outcome<usize> {
    match WatchResponse::decode(response)? {
        response if response.cancel_reason.is_empty() && response.compact_revision == 0 => {
            Ok(response.events.len())
        }
        response => Err(format!("the watch was cancelled: {response:?}").into()),
    }
}
