//! Relays one gRPC call: copies its requests to the member and its responses to the client, until either side finishes
//! or cancels it.
//!
//! A sender gets more flow-control capacity only after its bytes have been forwarded. A client that stops reading
//! therefore blocks the member's stream, and no data accumulates in the proxy.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, Response};
use tonic::{Code, Status};

use super::anonymous;
use super::link::{Link, MemberCall, MemberConnection};
use super::messages::MessageFilter;
use crate::client_error::ClientError;

/// The error text from which etcd's Go client concludes that nothing was sent. The client then retries even a write,
/// possibly at another proxy.
const NOT_SENT: &str = "there is no connection available";
/// The delay before failing a call because no member is reachable. etcd's Go client retries 100 times, 25 ms apart, so
/// with this delay its retries outlast a member's restart.
const NOT_SENT_DELAY: Duration = Duration::from_millis(500);
const MEMBER_LOST: &str = "the proxy lost its connection to the member";

/// Why a call finished without a gRPC status from the member.
enum Failure {
    Client,
    Member(h2::Error),
    Refused(Status),
}

/// Why a stream was not copied to its end.
enum CopyError {
    Read(h2::Error),
    Write,
    Refused(Status),
}

/// Sends the response of a call to the client.
struct Responder {
    respond: SendResponse<Bytes>,
    /// The response body, or `None` until the response headers have been sent.
    body: Option<SendStream<Bytes>>,
    /// Whether the client has received only part of the last message.
    is_mid_message: bool,
}

pub(super) async fn relay(link: Arc<Link>, request: Request<RecvStream>, respond: SendResponse<Bytes>) {
    let (counters, started) = (link.proxy.metrics.rpcs().find(request.uri().path()), Instant::now());
    counters.iter().for_each(|counters| counters.started.inc());
    let mut responder = Responder { respond, body: None, is_mid_message: false };
    let code = match forward(&link, request, &mut responder).await {
        Ok(code) => code,
        Err(failure) => responder.fail(failure, &link),
    };
    counters.iter().for_each(|counters| counters.ended(code, started.elapsed()));
}

async fn forward(
    link: &Link,
    request: Request<RecvStream>,
    responder: &mut Responder,
) -> Result<Code, Failure> {
    let (mut head, from_client) = request.into_parts();
    let [mut requests, mut responses] =
        MessageFilter::for_call(&link.proxy.flags, &link.unfinished_bytes, &mut head)
            .map_err(Failure::Refused)?;
    let added_token = link.proxy.flags.has_certificate() && anonymous::hide_certificate(&mut head);
    let not_sent = || Failure::Refused(Status::unavailable(NOT_SENT));
    let Some(member) = responder.unless_cancelled(link.member()).await? else {
        responder.unless_cancelled(tokio::time::sleep(NOT_SENT_DELAY)).await?;
        return Err(not_sent());
    };
    let MemberCall { requests: mut to_member, response, _is_open } =
        member.clone().call(head).ok_or_else(not_sent)?;
    // Inspect the gRPC status before the client receives it. After an error, the client's next call then already waits
    // until the proxy has checked whether the member can still serve.
    let read_status = |headers: &mut HeaderMap| {
        if code_of(headers) != Code::Ok {
            record_error(&member, headers);
            if added_token {
                anonymous::rewrite_token_error(headers);
            }
        }
        code_of(headers)
    };
    let upload = async {
        match copy(from_client, &mut to_member, &mut requests, |_| Code::Unknown).await {
            // Ignore write errors, because a member may respond before it has read the whole request. The response
            // gives the outcome.
            Ok(_) | Err(CopyError::Write) => pending().await,
            Err(CopyError::Read(_)) => Failure::Client,
            Err(CopyError::Refused(status)) => Failure::Refused(status),
        }
    };
    let download = async {
        let (mut head, from_member) =
            responder.unless_cancelled(response).await?.map_err(Failure::Member)?.into_parts();
        // Most errors are a single HEADERS frame that ends the stream. Forward them as one frame, because clients treat
        // two frames as an internal error.
        let (is_trailers_only, code) = (from_member.is_end_stream(), read_status(&mut head.headers));
        let sent = responder.respond.send_response(Response::from_parts(head, ()), is_trailers_only);
        let to_client = responder.body.insert(sent.map_err(|_gone| Failure::Client)?);
        if is_trailers_only {
            return Ok(code);
        }
        copy(from_member, to_client, &mut responses, read_status).await.map_err(|error| match error {
            CopyError::Read(error) => Failure::Member(error),
            CopyError::Write => Failure::Client,
            CopyError::Refused(status) => Failure::Refused(status),
        })
    };
    let ended = tokio::select! {
        biased;
        failure = upload => Err(failure),
        ended = download => ended,
    };
    responder.is_mid_message = responses.is_mid_message();
    // A reset before any response data may be a timeout, because either side may reset a call at its deadline. After
    // response data, a reset is the normal way to close a stream.
    if matches!(ended, Err(Failure::Client | Failure::Member(_))) && !responses.has_data() {
        member.mark_suspect();
    }
    ended
}

/// If the error suggests that the member cannot serve, makes the client's next call wait for a check of that member.
/// Marks its endpoint as failed only for a learner's rejection, because no other error proves that the member cannot
/// serve other clients either.
fn record_error(member: &MemberConnection, headers: &HeaderMap) {
    let Some(status) = Status::from_header_map(headers) else { return };
    if status.message() == ClientError::NotSupportedForLearner.text() {
        member.endpoint.mark_failed(status.message());
        member.mark_suspect();
    }
    // `Unknown` is included because the lock and election services report all errors with that code.
    if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown) {
        member.mark_suspect();
    }
}

/// Copies one direction of a call, including its trailers or end of stream. Returns the code that `read_status` finds
/// in the trailers, or `Unknown` if there are none.
async fn copy(
    mut from: RecvStream,
    to: &mut SendStream<Bytes>,
    messages: &mut MessageFilter<'_>,
    read_status: impl Fn(&mut HeaderMap) -> Code,
) -> Result<Code, CopyError> {
    let mut is_first = true;
    loop {
        let next = poll_fn(|context| match from.poll_data(context) {
            Poll::Ready(data) => Poll::Ready(data.transpose().map_err(CopyError::Read)),
            Poll::Pending => to.poll_reset(context).map(|_reason| Err(CopyError::Write)),
        });
        let Some(received) = next.await? else { break };
        let (length, is_last) = (received.len(), from.is_end_stream());
        let data = messages.pass(received).map_err(CopyError::Refused)?;
        if is_last || !data.is_empty() {
            // Send the first data without waiting. A new stream gets capacity only after its headers have been sent,
            // and headers and data should share one system call.
            if !std::mem::take(&mut is_first) && !data.is_empty() {
                wait_for_capacity(to).await?;
            }
            to.send_data(data, is_last).map_err(|_closed| CopyError::Write)?;
        }
        if is_last {
            return Ok(Code::Unknown);
        }
        from.flow_control().release_capacity(length).map_err(CopyError::Read)?;
    }
    let mut trailers = from.trailers().await.map_err(CopyError::Read)?;
    let code = trailers.as_mut().map_or(Code::Unknown, read_status);
    let sent = match trailers {
        Some(trailers) => to.send_trailers(trailers),
        None => to.send_data(Bytes::new(), true),
    };
    sent.map(|()| code).map_err(|_closed| CopyError::Write)
}

/// Waits until the stream has flow-control capacity for one more byte, which means that the receiver can accept all
/// earlier bytes. Without this wait, h2 would buffer data without limit.
async fn wait_for_capacity(to: &mut SendStream<Bytes>) -> Result<(), CopyError> {
    to.reserve_capacity(1);
    poll_fn(|context| {
        while to.capacity() == 0 {
            ready!(to.poll_capacity(context)).and_then(Result::ok).ok_or(CopyError::Write)?;
        }
        Poll::Ready(Ok(()))
    })
    .await
}

fn code_of(headers: &HeaderMap) -> Code {
    headers.get(Status::GRPC_STATUS).map_or(Code::Unknown, |code| Code::from_bytes(code.as_bytes()))
}

impl Responder {
    async fn unless_cancelled<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::select! {
            biased;
            _reason = poll_fn(|context| self.respond.poll_reset(context)) => Err(Failure::Client),
            done = work => Ok(done),
        }
    }

    /// Reports the failure to the client, and returns the status code to record in the metrics.
    fn fail(mut self, failure: Failure, link: &Link) -> Code {
        let status = match failure {
            Failure::Client => return Code::Cancelled,
            Failure::Member(error) if error.is_reset() && error.is_remote() => {
                self.respond.send_reset(error.reason().unwrap_or(h2::Reason::INTERNAL_ERROR));
                return Code::Cancelled;
            }
            // The client would treat a status after a partial message as an internal error. Close its connection
            // instead, which it reports as `Unavailable`.
            Failure::Member(_) if self.is_mid_message => {
                link.must_close.notify_one();
                return Code::Unavailable;
            }
            Failure::Member(_) => Status::unavailable(MEMBER_LOST),
            Failure::Refused(status) => status,
        };
        let (code, response) = (status.code(), status.into_http::<()>());
        // Sending the status fails only if the client has gone away, so the error is ignored.
        drop(match &mut self.body {
            Some(body) => body.send_trailers(response.into_parts().0.headers),
            None => self.respond.send_response(response, true).map(drop),
        });
        code
    }
}
