//! Serves a single streaming method with tonic. A generated tonic server would also compile code for all other methods
//! of the service, which the front end handles itself.

use std::task::{Context, Poll};

use futures_util::Stream;
use futures_util::future::BoxFuture;
use prost::Message;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tower_service::Service;

use crate::api::front::body::RequestBody;
use crate::wire::MessageCodec;

type OpenFuture<S> = BoxFuture<'static, Result<Response<S>, Status>>;

/// Serves a server-streaming method: one request, and a stream of responses.
pub(super) fn from_server<T, R, A, S>(
    request: http::Request<RequestBody>,
    service: T,
    open: fn(T, Request<R>) -> OpenFuture<S>,
) -> BoxFuture<'static, http::Response<Body>>
where
    T: Clone + Send + 'static,
    R: Message + Default + 'static,
    A: Message + 'static,
    S: Stream<Item = Result<A, Status>> + Send + 'static,
{
    let method = Method { service, open };
    Box::pin(async move { grpc::<A, R>().server_streaming(method, request.map(Body::new)).await })
}

/// Creates tonic's gRPC handler without a message size limit. `RequestBody` already enforces the limit, with the same
/// error as grpc-go.
fn grpc<A: Message + 'static, R: Message + Default + 'static>() -> Grpc<MessageCodec<A, R>> {
    Grpc::new(MessageCodec::default()).max_decoding_message_size(usize::MAX)
}

struct Method<T, R, S> {
    service: T,
    open: fn(T, Request<R>) -> OpenFuture<S>,
}

impl<T: Clone, R, S> Service<Request<R>> for Method<T, R, S> {
    type Response = Response<S>;
    type Error = Status;
    type Future = OpenFuture<S>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<R>) -> OpenFuture<S> {
        (self.open)(self.service.clone(), request)
    }
}
