//! Tests for gRPC request and response bodies.

use proptest::prelude::*;
use tokio::sync::watch;

use super::*;
use crate::api::front::end_signal::EndSignal;
use crate::api::front::in_flight::InFlight;
use crate::client_error::ClientError;
use crate::telemetry::metrics::Metrics;

/// A stream that closes with success, as happens when its service notices the shutdown before the response body does.
struct ClosedByShutdown(watch::Sender<bool>);

impl Body for ClosedByShutdown {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.0.send_replace(true);
        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers).expect("status is a valid header");
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

/// Shutdown must close streams with an error, because etcd's Go client closes a watch permanently if its stream ends
/// with success.
#[test]
fn a_stopping_server_closes_streams_with_an_error() {
    let (stop, stopping) = watch::channel(false);
    let metrics = Metrics::new(false);
    let rpc = metrics.rpcs().find("/etcdserverpb.Watch/Watch").expect("method exists");
    let call = Call::begin(metrics, rpc, InFlight::uncounted());
    let inner = tonic::body::Body::new(ClosedByShutdown(stop));
    let mut cancellation = Cancellation::default();
    cancellation.add(EndSignal::new(stopping), ClientError::Stopped);
    let mut body = ResponseBody::grpc(inner, &HeaderMap::new(), call, cancellation);
    let mut context = Context::from_waker(std::task::Waker::noop());
    let Poll::Ready(Some(Ok(frame))) = Pin::new(&mut body).poll_frame(&mut context) else {
        panic!("stream does not close at once");
    };
    let trailers = frame.into_trailers().expect("frame has trailers");
    assert_eq!(trailers["grpc-status"], "14", "{trailers:?}");
}

/// A large watch event is sent in several frames.
#[test]
fn a_stopping_server_completes_a_message_that_is_available() {
    let (stop, stopping) = watch::channel(false);
    let metrics = Metrics::new(false);
    let rpc = metrics.rpcs().find("/etcdserverpb.Watch/Watch").expect("method exists");
    let call = Call::begin(metrics, rpc, InFlight::uncounted());
    let pieces: [&[u8]; 3] = [&[0, 0, 0, 0, 2, 7], &[7], &[0, 0, 0, 0, 0]];
    let frames = pieces.map(|piece| Ok::<_, Status>(Frame::data(Bytes::from_static(piece))));
    let inner = tonic::body::Body::new(http_body_util::StreamBody::new(futures_util::stream::iter(frames)));
    let mut cancellation = Cancellation::default();
    cancellation.add(EndSignal::new(stopping), ClientError::Stopped);
    let mut body = ResponseBody::grpc(inner, &HeaderMap::new(), call, cancellation);
    let mut context = Context::from_waker(std::task::Waker::noop());
    let is_data = [(); 3].map(|()| {
        let frame = Pin::new(&mut body).poll_frame(&mut context);
        stop.send_replace(true);
        matches!(frame, Poll::Ready(Some(Ok(frame))) if frame.is_data())
    });
    assert_eq!(is_data, [true, true, false]);
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    #[test]
    fn messages_are_found_in_any_chunks(sizes in proptest::collection::vec(0usize..40, 0..20), chunk in 1usize..50) {
        let mut bytes = Vec::new();
        for size in &sizes {
            bytes.push(0);
            bytes.extend_from_slice(&u32::try_from(*size).expect("size is small").to_be_bytes());
            bytes.resize(bytes.len() + size, 7);
        }
        let mut framing = Framing::default();
        let found: Vec<_> = bytes.chunks(chunk).map(|chunk| framing.scan(chunk)).collect();
        prop_assert_eq!(found.iter().map(|counts| counts.messages).sum::<u64>(), sizes.len() as u64);
        prop_assert_eq!(found.iter().map(|counts| counts.bytes).sum::<u64>(), sizes.iter().sum::<usize>() as u64);
        prop_assert_eq!(found.iter().map(|counts| counts.largest).max().unwrap_or(0), sizes.iter().copied().max().unwrap_or(0));
    }

    /// For arbitrary length prefixes, the totals do not overflow and do not depend on how the body is split into
    /// chunks.
    #[test]
    fn counts_do_not_depend_on_chunk_sizes(
        bytes in proptest::collection::vec(prop_oneof![Just(0u8), Just(0xff), any::<u8>()], 0..200),
        chunk in 1usize..50,
    ) {
        let whole = Framing::default().scan(&bytes);
        let mut framing = Framing::default();
        let chunks: Vec<_> = bytes.chunks(chunk).map(|chunk| framing.scan(chunk)).collect();
        prop_assert_eq!(chunks.iter().map(|counts| counts.messages).sum::<u64>(), whole.messages);
        prop_assert_eq!(chunks.iter().map(|counts| counts.bytes).sum::<u64>(), whole.bytes);
        prop_assert_eq!(chunks.iter().map(|counts| counts.largest).max().unwrap_or(0), whole.largest);
    }
}
