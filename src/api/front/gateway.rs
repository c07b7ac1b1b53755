//! The JSON gateway, which offers the RPCs of etcd's grpc-gateway as JSON over HTTP. Messages are converted using their
//! protobuf descriptors. The calls then pass through the same checks, limits and metrics as gRPC calls.

pub(super) mod encoding;
mod long_response;
mod paths;
mod requests;
mod responses;
mod websocket;

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::LazyLock;
use std::task::Poll;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::body::{RequestSource, ResponseBody};
use super::hang_up::ClientInput;
use super::http::path;
use crate::base::budget::{Account, Lane};
use crate::wire::json::{MessageType, POOL};
use requests::{Input, JsonRequests};
use responses::{JsonLines, JsonResponses};

pub use paths::PATHS;
pub use websocket::UpgradeTask;

/// The factor by which a JSON request may exceed the gRPC message limit, because base64 makes bytes longer.
const JSON_BYTES_PER_BYTE: usize = 2;
/// HTTP headers with this prefix are passed to the gRPC call with the prefix removed.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Methods that may wait indefinitely for other clients or members. They are cancelled when their client disconnects.
const WAITING_METHODS: [&str; 5] = ["Lock", "Campaign", "Observe", "Watch", "MoveLeader"];

/// Maps each gateway path, without its version prefix, to its gRPC method.
static METHODS: LazyLock<HashMap<&'static str, MethodDescriptor>> = LazyLock::new(|| {
    let method = |(path, service, name): &(&'static str, &str, &str)| {
        let service = POOL.get_service_by_name(service)?;
        let method = service.methods().find(|method| method.name() == *name)?;
        Some((*path, method))
    };
    paths::PATHS.iter().chain(paths::DECKLOG_PATHS).filter_map(method).collect()
});

/// Strips the `/v3/` or `/v3beta/` prefix from a path. Returns `None` if the path is not a gateway path.
pub fn path_of(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

/// A function that makes a gRPC call on behalf of the HTTP client.
type Grpc = dyn Fn(Request<RequestSource>) -> BoxFuture<'static, Response<ResponseBody>> + Send + Sync;

/// Translates one JSON request into a gRPC call, and the call's responses into JSON.
pub(super) struct Gateway {
    pub grpc: Box<Grpc>,
    pub max_message_bytes: usize,
}

impl Gateway {
    /// Handles a request for a gateway path.
    pub async fn handle(self, request: Request<Incoming>) -> Response<ResponseBody> {
        let method = path(&request).map(|path| path_of(&path).and_then(|path| METHODS.get(path)));
        match method {
            Err(handle) => ResponseBody::of_http(*handle),
            Ok(None) => error_response(&Status::not_found("Not Found")),
            Ok(Some(method)) if websocket::is_upgrade(&request) => self.open_websocket(method, request),
            Ok(Some(_)) if request.method() != Method::POST => {
                error_response(&Status::unimplemented("Method Not Allowed"))
            }
            Ok(Some(method)) => {
                let (parts, body) = request.into_parts();
                let input = body.map_err(Into::into).boxed_unsync();
                let response = self.call_service(method, input, &parts).await;
                response.unwrap_or_else(|status| match method.is_server_streaming() {
                    // Format a streaming call's initial error in the same way as an error that occurs later in its
                    // stream.
                    true => error_response_with(&status, &stream_error(&status)),
                    false => error_response(&status),
                })
            }
        }
    }

    fn max_json_bytes(&self) -> usize {
        self.max_message_bytes.saturating_mul(JSON_BYTES_PER_BYTE)
    }

    /// Makes the gRPC call. A call that may wait indefinitely, such as Lock or Watch, is cancelled if its HTTP/1 client
    /// disconnects. Over HTTP/2, hyper cancels the call itself.
    async fn call_service(
        &self,
        method: &MethodDescriptor,
        input: Input,
        head: &Parts,
    ) -> Result<Response<ResponseBody>, Status> {
        let client = client_to_monitor(method, head);
        let hang_up = poll_fn(|context| client.map_or(Poll::Pending, |client| client.poll_hang_up(context)));
        tokio::select! {
            biased;
            () = hang_up => Err(Status::cancelled("context canceled")),
            response = self.respond(method, input, head) => response,
        }
    }

    async fn respond(
        &self,
        method: &MethodDescriptor,
        input: Input,
        head: &Parts,
    ) -> Result<Response<ResponseBody>, Status> {
        let account = Account::of(&head.extensions);
        let mut requests = JsonRequests::new(input, method.input(), self.max_json_bytes(), account);
        let messages = if method.is_client_streaming() {
            let messages = stream::poll_fn(move |context| requests.poll_next(context));
            RequestSource::Stream(messages.map_ok(|message| message.framed).boxed())
        } else {
            RequestSource::Single(Some(Box::new(requests.into_single().await?)))
        };
        let mut call = call(method, messages, &head.headers);
        call.extensions_mut().insert(account.clone());
        let response = (self.grpc)(call).await;
        let (parts, body) = response.into_parts();
        if parts.headers.contains_key(Status::GRPC_STATUS) {
            return Err(Status::from_header_map(&parts.headers).unwrap_or_else(|| Status::unknown("")));
        }
        let lane = if method.is_server_streaming() { Lane::Events } else { Lane::Responses };
        let mut responses = JsonResponses::new(body, MessageType::of(&method.output()), account.permit(lane));
        if !method.is_server_streaming() && responses.is_long().await? {
            return Ok(ok_response(ResponseBody::Stream(responses.into_chunks())));
        }
        let first = responses.next().await.map_err(|status| {
            // A unary call must end with a response or an error. A stream may end with neither.
            if status.code() == Code::Ok && !method.is_server_streaming() {
                Status::internal("the request ended without a response")
            } else {
                status
            }
        })?;
        let body = if method.is_server_streaming() {
            let mut lines = JsonLines::new(first, responses, client_to_monitor(method, head).cloned());
            ResponseBody::Stream(stream::poll_fn(move |context| lines.poll_line(context)).boxed())
        } else {
            // Read the trailers, because a call that is dropped before then is counted as cancelled.
            drop(responses.next().await);
            ResponseBody::Http(Full::new(first.into()))
        };
        Ok(ok_response(body))
    }
}

fn ok_response(body: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert("grpc-metadata-content-type", HeaderValue::from_static("application/grpc"));
    response
}

/// Returns the HTTP/1 connection to monitor for a disconnect, if the method may wait indefinitely, as Lock and Watch
/// do.
fn client_to_monitor<'a>(method: &MethodDescriptor, head: &'a Parts) -> Option<&'a ClientInput> {
    head.extensions.get().filter(|_| WAITING_METHODS.contains(&method.name()))
}

/// Builds the request that a gRPC client would send for `method`.
fn call(method: &MethodDescriptor, messages: RequestSource, headers: &HeaderMap) -> Request<RequestSource> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let mut call = Request::new(messages);
    *call.method_mut() = Method::POST;
    *call.version_mut() = Version::HTTP_2;
    *call.uri_mut() = path.parse().expect("method names are valid in a path");
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(name) => HeaderName::from_bytes(name.as_bytes()).ok(),
            None => (name == AUTHORIZATION || name == "grpc-timeout").then(|| name.clone()),
        };
        // Omit `grpc-encoding`, because the converted messages are not compressed.
        if let Some(name) = name.filter(|name| name != "grpc-encoding") {
            call.headers_mut().append(name, value.clone());
        }
    }
    call.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    call
}

/// Builds the JSON body for an error. Clients of etcd 3.4 and 3.5 read the `error` field; `code` and `message` are for
/// all versions.
fn error_json(status: &Status) -> Value {
    json!({ "error": status.message(), "code": i32::from(status.code()), "message": status.message() })
}

/// Builds the JSON for an error in a stream. It includes `grpc_code` and `http_code`, as in etcd 3.4 and 3.5. Without
/// `grpc_code`, Patroni 3 does not retry a lease renewal after a transient failure, and demotes its database.
fn stream_error(status: &Status) -> Value {
    let mut error = error_json(status);
    error["grpc_code"] = i32::from(status.code()).into();
    error["http_code"] = http_status(status.code()).as_u16().into();
    json!({ "error": error })
}

pub(super) fn error_response(status: &Status) -> Response<ResponseBody> {
    error_response_with(status, &error_json(status))
}

fn error_response_with(status: &Status, text: &Value) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Http(Full::new(text.to_string().into())));
    *response.status_mut() = http_status(status.code());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Maps a gRPC status code to an HTTP status code, as grpc-gateway does.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_leads_to_a_method() {
        let mut unknown =
            paths::PATHS.iter().chain(paths::DECKLOG_PATHS).filter(|(path, ..)| !METHODS.contains_key(path));
        assert_eq!(unknown.next(), None);
    }
}
