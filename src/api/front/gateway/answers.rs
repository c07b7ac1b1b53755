//! The answers of a call as JSON. They are read one by one from the body of its gRPC response.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use http_body::Body;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::Serializer;
use tokio::task::spawn_blocking;
use tonic::Status;

use super::error_text;
use crate::api::front::body::ResponseBody;
use crate::api::front::hang_up::ClientInput;
use crate::wire::PREFIX_BYTES;

/// Longer messages are converted on a thread for long work.
pub(super) const SHORT_BYTES: usize = 64 << 10;

/// See the module.
pub struct JsonAnswers {
    body: ResponseBody,
    buffer: BytesMut,
    kind: MessageDescriptor,
}

impl JsonAnswers {
    pub fn new(body: ResponseBody, kind: MessageDescriptor) -> Self {
        Self { body, buffer: BytesMut::new(), kind }
    }

    /// The next answer as JSON.
    ///
    /// # Errors
    /// The status of the call at its end, which may be `Ok`.
    pub async fn next(&mut self) -> Result<Vec<u8>, Status> {
        let (message, kind) = (poll_fn(|context| self.poll_next(context)).await?, self.kind.clone());
        if message.len() <= SHORT_BYTES {
            return json(kind, message);
        }
        let long = spawn_blocking(move || json(kind, message)).await;
        long.unwrap_or_else(|ended| Err(Status::internal(ended.to_string())))
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        loop {
            if let Some(message) = self.take_message() {
                return Poll::Ready(Ok(message));
            }
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => frame,
                Some(Err(error)) => return Poll::Ready(Err(Status::internal(error.to_string()))),
                None => return Poll::Ready(Err(Status::ok(""))),
            };
            match frame.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    return Poll::Ready(Err(status.unwrap_or_else(|| Status::ok(""))));
                }
            }
        }
    }

    /// The next message, if it is complete.
    fn take_message(&mut self) -> Option<Bytes> {
        let [_, length @ ..] = *self.buffer.first_chunk::<PREFIX_BYTES>()?;
        let length = u32::from_be_bytes(length) as usize;
        if self.buffer.len() < PREFIX_BYTES + length {
            return None;
        }
        self.buffer.advance(PREFIX_BYTES);
        Some(self.buffer.split_to(length).freeze())
    }
}

/// Converts a message. Fields have the names of the `.proto` files, and empty ones are omitted.
fn json(kind: MessageDescriptor, message: Bytes) -> Result<Vec<u8>, Status> {
    let fault = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
    let message = DynamicMessage::decode(kind, message).map_err(|error| fault(&error))?;
    let mut text = Vec::new();
    let options = SerializeOptions::new().use_proto_field_name(true);
    let written = message.serialize_with_options(&mut Serializer::new(&mut text), &options);
    written.map_err(|error| fault(&error))?;
    Ok(text)
}

/// A stream of answers, one per line.
pub struct JsonLines {
    first: Option<Vec<u8>>,
    /// `None` after the end.
    answers: Option<JsonAnswers>,
    /// The stream ends when this client hangs up.
    client: Option<ClientInput>,
}

impl JsonLines {
    pub fn new(first: Vec<u8>, answers: JsonAnswers, client: Option<ClientInput>) -> Self {
        Self { first: Some(first), answers: Some(answers), client }
    }

    pub fn poll_line(&mut self, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let has_hung_up = self.client.as_ref().is_some_and(|client| client.poll_hang_up(context).is_ready());
        let next = match (self.first.take(), &mut self.answers) {
            (Some(first), _) => Ok(first),
            (None, Some(_)) if has_hung_up => Err(Status::ok("")),
            (None, Some(answers)) => {
                ready!(answers.poll_next(context)).and_then(|message| json(answers.kind.clone(), message))
            }
            (None, None) => return Poll::Ready(None),
        };
        let line = match next {
            Ok(json) => [&b"{\"result\":"[..], &json, b"}\n"].concat(),
            Err(status) => {
                self.answers = None;
                if status.code() == tonic::Code::Ok {
                    return Poll::Ready(None);
                }
                format!("{}\n", serde_json::json!({ "error": error_text(&status) })).into_bytes()
            }
        };
        Poll::Ready(Some(line.into()))
    }
}
