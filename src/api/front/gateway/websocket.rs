//! Runs a JSON gateway call over a websocket, for browsers. Each websocket message from the client is a request, and
//! each message to the client is a response.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{SinkExt, StreamExt};
use http::header::{
    AUTHORIZATION, CONNECTION, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    UPGRADE,
};
use http::request::Parts;
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Incoming;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prost_reflect::MethodDescriptor;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame as WebSocketFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use super::Gateway;
use super::requests::Input;
use crate::api::front::body::ResponseBody;
use crate::base::budget::{Account, Lane};

/// The maximum number of received requests that wait for the call to read them.
const MAX_QUEUED_REQUESTS: usize = 16;

type Future = std::pin::Pin<
    Box<dyn std::future::Future<Output = Result<(), Box<dyn std::error::Error + Send + Sync>>> + Send>,
>;

/// Passes the future that serves a websocket to the connection's task, which runs it after the last HTTP response. It
/// is stored in the extensions of each request that may upgrade the connection.
#[derive(Clone, Default)]
pub struct UpgradeTask(Arc<Mutex<Option<Future>>>);

impl UpgradeTask {
    pub fn take(&self) -> Option<Future> {
        self.0.lock().take()
    }
}

/// Checks whether a request is a websocket handshake on a connection that can be upgraded.
pub fn is_upgrade(request: &Request<Incoming>) -> bool {
    let is_websocket = request
        .headers()
        .get(UPGRADE)
        .is_some_and(|wanted| wanted.as_bytes().eq_ignore_ascii_case(b"websocket"));
    is_websocket
        && request.headers().contains_key(SEC_WEBSOCKET_KEY)
        && request.extensions().get::<UpgradeTask>().is_some()
}

impl Gateway {
    /// Accepts the upgrade to a websocket. The gRPC call starts once the connection has been upgraded.
    pub(super) fn open_websocket(
        self,
        method: &MethodDescriptor,
        mut request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let mut response = Response::new(ResponseBody::Http(Full::default()));
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
        let key = request.headers().get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).unwrap_or_default();
        if let Ok(accept) = HeaderValue::from_str(&derive_accept_key(key)) {
            headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
        }
        if let Some(token) = bearer(request.headers()) {
            headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
            request.headers_mut().insert(AUTHORIZATION, token);
        }
        let upgraded = hyper::upgrade::on(&mut request);
        // Remove the `UpgradeTask` from the request. The future stored in it owns the request head, so leaving it would
        // create a reference cycle.
        let upgrade_task = request.extensions_mut().remove::<UpgradeTask>().unwrap_or_default();
        let (method, (head, _)) = (method.clone(), request.into_parts());
        *upgrade_task.0.lock() = Some(Box::pin(self.serve_websocket(method, head, upgraded)));
        response
    }

    async fn serve_websocket(
        self,
        method: MethodDescriptor,
        head: Parts,
        upgraded: OnUpgrade,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let socket = TokioIo::new(upgraded.await?);
        let max_bytes = self.max_json_bytes();
        let config =
            WebSocketConfig::default().max_message_size(Some(max_bytes)).max_frame_size(Some(max_bytes));
        let socket: WebSocketStream<TokioIo<Upgraded>> =
            WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;
        let (mut responses, mut messages) = socket.split();
        let (requests, input) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let read = async {
            while let Some(Ok(message)) = messages.next().await {
                let is_request = message.is_text() || message.is_binary();
                if is_request && requests.send(Ok(Frame::data(message.into_data()))).await.is_err() {
                    break;
                }
            }
        };
        let write = async {
            let input: Input = StreamBody::new(ReceiverStream::new(input)).boxed_unsync();
            let response = self.call_service(&method, (input, 0), &head).await;
            let mut body = response.unwrap_or_else(|status| super::error_response(&status)).into_body();
            // A long unary response arrives in chunks, which are sent as the fragments of one websocket message.
            let has_fragments = !method.is_server_streaming() && matches!(body, ResponseBody::Stream(_));
            let (account, mut kind) = (Account::of(&head.extensions), Data::Text);
            let lane = if method.is_server_streaming() { Lane::Events } else { Lane::Responses };
            while let Some(Ok(frame)) = body.frame().await {
                let text = frame.into_data().unwrap_or_default();
                let _transfer = account.start_transfer(lane);
                if has_fragments {
                    responses
                        .send(fragment(text, std::mem::replace(&mut kind, Data::Continue), false))
                        .await?;
                    continue;
                }
                for message_frame in
                    fragments(String::from_utf8_lossy(text.trim_ascii_end()).into_owned().into())
                {
                    responses.send(message_frame).await?;
                }
            }
            if has_fragments {
                responses.send(fragment(Bytes::new(), kind, true)).await?;
            }
            responses.close().await
        };
        tokio::select! {
            // The client has disconnected.
            () = read => Ok(()),
            written = write => Ok(written?),
        }
    }
}

/// Splits one websocket message into frames of limited size. The socket keeps a buffer as large as its largest frame,
/// and a watch may last for months.
fn fragments(text: Bytes) -> impl Iterator<Item = Message> {
    const FRAME_BYTES: usize = 64 << 10;
    (0..text.len().max(1)).step_by(FRAME_BYTES).map(move |start| {
        let (kind, end) = (if start == 0 { Data::Text } else { Data::Continue }, start + FRAME_BYTES);
        fragment(text.slice(start..end.min(text.len())), kind, end >= text.len())
    })
}

fn fragment(text: Bytes, kind: Data, is_last: bool) -> Message {
    Message::Frame(WebSocketFrame::message(text, OpCode::Data(kind), is_last))
}

/// Converts `Sec-WebSocket-Protocol: Bearer, TOKEN` to an `authorization` header value. Browsers cannot set that header
/// on a websocket request.
fn bearer(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let token = protocols.strip_prefix("Bearer,")?.trim();
    HeaderValue::from_str(&format!("Bearer {token}")).ok()
}
