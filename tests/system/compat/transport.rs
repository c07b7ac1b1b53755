//! The transports for requests: gRPC, and JSON through the gateway. The messages of gRPC clients are translated to JSON
//! by their descriptors.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use decklog::internal::api::GATEWAY_PATHS;
use decklog::internal::wire::DESCRIPTORS;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower_service::Service;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Clone)]
pub enum Transport {
    Grpc(Channel),
    Json(Gateway),
}

impl Service<Request<Body>> for Transport {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        match self {
            Self::Grpc(channel) => channel.poll_ready(context).map_err(Into::into),
            Self::Json(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self {
            Self::Grpc(channel) => {
                let response = channel.call(request);
                Box::pin(async move { Ok(response.await?) })
            }
            Self::Json(gateway) => {
                let gateway = gateway.clone();
                Box::pin(async move { gateway.call(request).await })
            }
        }
    }
}

/// The JSON gateway of a server.
#[derive(Clone)]
pub struct Gateway {
    port: u16,
    pool: DescriptorPool,
    /// The open connection, if any.
    sender: Arc<Mutex<Option<SendRequest<Full<Bytes>>>>>,
}

impl Gateway {
    pub fn new(port: u16) -> Self {
        let pool = DescriptorPool::decode(DESCRIPTORS).expect("the built-in descriptors are valid");
        Self { port, pool, sender: Arc::default() }
    }

    async fn call(self, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let (service, name) =
            request.uri().path()[1..].split_once('/').expect("the path names a service and a method");
        let method = self
            .pool
            .get_service_by_name(service)
            .and_then(|service| service.methods().find(|method| method.name() == name));
        let method = method.expect("the descriptors have the method");
        let entry = GATEWAY_PATHS.iter().find(|(_, owner, method)| (*owner, *method) == (service, name));
        let path = format!("/v3/{}", entry.expect("the gateway has the method").0);
        let message = request.into_body().collect().await?.to_bytes();
        let message = DynamicMessage::decode(method.input(), &message[5..])?;
        let post = Request::post(path)
            .header("host", "127.0.0.1")
            .body(Full::new(serde_json::to_vec(&message)?.into()))?;
        let mut sender = self.sender.lock().await;
        let is_open = match sender.as_mut() {
            Some(sender) => sender.ready().await.is_ok(),
            None => false,
        };
        if !is_open {
            let stream = TcpStream::connect(("127.0.0.1", self.port)).await?;
            let (opened, connection) = handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            *sender = Some(opened);
        }
        let response = sender.as_mut().expect("the connection is open").send_request(post).await?;
        let text = response.into_body().collect().await?.to_bytes();
        Ok(match decode_response(&method, &text) {
            Ok(messages) => {
                let end = HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]);
                let frames = messages.into_iter().map(Frame::data).chain([Frame::trailers(end)]);
                Response::new(Body::new(StreamBody::new(tokio_stream::iter(frames.map(Ok::<_, Status>)))))
            }
            Err(status) => status.into_http(),
        })
    }
}

/// Converts a JSON response of the gateway into framed gRPC messages, or into its error status.
pub fn decode_response(method: &MethodDescriptor, text: &[u8]) -> Result<Vec<Bytes>, Status> {
    let mut messages = Vec::new();
    for value in serde_json::Deserializer::from_slice(text).into_iter::<Value>() {
        let mut value = value.expect("the gateway writes JSON");
        let error = if value["error"].is_object() { &value["error"] } else { &value };
        if let Some(code) = error["code"].as_i64() {
            let code = Code::from_i32(i32::try_from(code).expect("the error code fits into 32 bits"));
            return Err(Status::new(code, error["message"].as_str().unwrap_or_default()));
        }
        if method.is_server_streaming() {
            value = value["result"].take();
        }
        let message = DynamicMessage::deserialize(method.output(), value)
            .expect("the answer has the type of the method")
            .encode_to_vec();
        let mut framed = BytesMut::new();
        framed.put_u8(0);
        framed.put_u32(u32::try_from(message.len()).expect("the message is below 4 GiB"));
        framed.extend_from_slice(&message);
        messages.push(framed.freeze());
    }
    Ok(messages)
}
