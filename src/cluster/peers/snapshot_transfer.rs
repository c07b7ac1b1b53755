//! Transfers raft snapshots from the leader to a lagging member, as a stream of chunks. Each transfer has its own
//! connection, and reads and writes the snapshot on threads that may block.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::link::GaugeGuard;
use super::requests::root_cause;
use super::service::PeerService;
use super::{Peers, endpoint};
use crate::base::ids::{LogIndex, LogPosition, MemberId, Term};
use crate::pipeline::consensus::{Handle, LeaderSnapshot, Message, to_wire};
use crate::state::members::Membership;
use crate::state::snapshot::{self, IncomingSnapshot, SnapshotSource};
use crate::wire::peer as pb;
use crate::wire::peer::peer_client::PeerClient;

/// Maximum number of snapshot chunks buffered between reading and sending, and between receiving and writing.
pub(super) const MAX_QUEUED_CHUNKS: usize = 4;
/// A transfer is aborted if the peer neither accepts nor sends a chunk for this long. The transfer as a whole has no
/// time limit, but it delays compactions only for as long as the [`SnapshotSource`] allows.
pub(super) const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an offered snapshot is kept for raft to send. Raft sends no snapshot to an unreachable member, and a kept
/// snapshot delays compactions.
pub(super) const OFFER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the sender waits for the response after the last chunk. During this time, the receiver reads the chunks in
/// flight, makes the snapshot durable, and loads it.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

impl Peers {
    /// Offers raft a snapshot for member `to`. The snapshot is sent if raft requests it within `OFFER_TIMEOUT`, and
    /// dropped otherwise.
    pub fn offer_snapshot(&self, consensus: &Handle, to: MemberId, source: SnapshotSource) {
        let (position, members) = (source.position(), source.members().clone());
        self.0.offered_snapshots.lock().insert(to, source);
        consensus.offer_snapshot(to, position, members);
        let peers = self.clone();
        self.0.runtime.spawn(async move {
            tokio::time::sleep(OFFER_TIMEOUT).await;
            if let Some(unsent) = peers.take_offered(to, position) {
                // Dropping a large snapshot takes a while.
                tokio::task::spawn_blocking(|| drop(unsent));
            }
        });
    }

    /// Removes and returns the snapshot offered for member `to`, if it is still there and is at `position`.
    fn take_offered(&self, to: MemberId, position: LogPosition) -> Option<SnapshotSource> {
        let mut offered = self.0.offered_snapshots.lock();
        let is_same = offered.get(&to).is_some_and(|source| source.position() == position);
        if is_same { offered.remove(&to) } else { None }
    }

    /// Sends the offered snapshot that raft's `MsgSnapshot` refers to, in a background task, and then reports the
    /// result to consensus.
    pub(super) fn send_snapshot(&self, consensus: &Handle, message: Message) {
        let to = MemberId(message.to);
        let metadata = message.get_snapshot().get_metadata();
        let position = LogPosition { index: LogIndex(metadata.index), term: Term(metadata.term) };
        let Some(source) = self.take_offered(to, position) else {
            return consensus.snapshot_sent(to, false);
        };
        let (peers, consensus) = (self.clone(), consensus.clone());
        let mut lost_leadership = self.0.lost_leadership.subscribe();
        self.0.runtime.spawn(async move {
            let label = format!("{:x}", to.0);
            let metrics = peers.0.metrics.clone();
            tracing::info!(to = label, index = position.index.0, "sending a snapshot to a member");
            // Keep the gauge instead of looking it up again. Its series may be dropped when the member is removed, and
            // a new lookup would recreate it.
            let sending = metrics.snapshots_sending.with_label_values(&[&label]);
            sending.inc();
            let timer = metrics.snapshot_send_seconds.with_label_values(&[&label]).start_timer();
            let sent = tokio::select! {
                sent = peers.stream_snapshot(to, message, source) => sent,
                // Abort when leadership is lost. The snapshot is then useless, and would block the new leader's,
                // because a member receives only one at a time.
                _ = lost_leadership.changed() => Err(Status::cancelled("this member is no longer the leader")),
            };
            timer.observe_duration();
            sending.dec();
            match &sent {
                Ok(()) => metrics.snapshots_sent.with_label_values(&[&label]).inc(),
                Err(status) => {
                    tracing::warn!(to = label, error = status.message(), "failed to send a snapshot");
                    metrics.snapshot_send_failures.with_label_values(&[&label]).inc();
                }
            }
            consensus.snapshot_sent(to, sent.is_ok());
        });
    }

    /// Opens a gRPC channel to the first of the member's peer URLs that accepts a connection.
    async fn connect(&self, to: MemberId) -> Result<Channel, Status> {
        let mut why = "the member is not known".to_owned();
        for url in self.urls(to) {
            let Some((endpoint, dialer)) = endpoint(&url, &self.0.tls) else { continue };
            // An HTTP/2 ping waits behind the chunks in flight. On a slow network, the usual keepalive timeout would
            // abort the transfer.
            match endpoint.keep_alive_timeout(CHUNK_TIMEOUT).connect_with_connector(dialer).await {
                Ok(channel) => return Ok(channel),
                Err(error) => why = format!("{url}: {}", root_cause(&error)),
            }
        }
        Err(Status::unavailable(why))
    }

    async fn stream_snapshot(
        &self,
        to: MemberId,
        message: Message,
        source: SnapshotSource,
    ) -> Result<(), Status> {
        if self.runs_etcd(to) {
            return self.send_snapshot_to_etcd(message, source).await;
        }
        let channel = self.connect(to).await?;
        let (outgoing, receiver) = mpsc::channel(1);
        let request = self.request(to, ReceiverStream::new(receiver));
        let mut client = PeerClient::new(channel);
        let response = async { client.snapshot(request).await.map(drop) };
        read_and_deliver(move |chunks| read_chunks(message, source, chunks), outgoing, response).await
    }
}

/// Runs `read` on a thread that may block, and forwards the chunks that it produces to `outgoing`, until the peer's
/// `response` arrives.
///
/// # Errors
/// An error from `read` takes precedence, because the peer can only report that chunks are missing. Otherwise, the
/// errors of `deliver`.
pub(super) async fn read_and_deliver<T: Send + 'static>(
    read: impl FnOnce(&mpsc::Sender<T>) -> Result<(), snapshot::Error> + Send + 'static,
    outgoing: mpsc::Sender<T>,
    response: impl Future<Output = Result<(), Status>>,
) -> Result<(), Status> {
    let ((queue, chunks), (report, mut failure)) = (mpsc::channel(MAX_QUEUED_CHUNKS), oneshot::channel());
    // A snapshot read error is reported before `queue` is dropped, and thus before the peer sees the end of the stream.
    tokio::task::spawn_blocking(move || {
        if let Err(error) = read(&queue)
            && !queue.is_closed()
        {
            drop(report.send(error));
        }
    });
    let delivered = deliver(chunks, outgoing, response).await;
    failure.try_recv().map_or(delivered, |error| Err(Status::internal(error.to_string())))
}

/// Forwards snapshot chunks to `outgoing`, and waits for the peer's `response`.
///
/// # Errors
/// The peer's error, or `DeadlineExceeded` if it takes too long to accept a chunk or to respond.
async fn deliver<T>(
    chunks: mpsc::Receiver<T>,
    outgoing: mpsc::Sender<T>,
    response: impl Future<Output = Result<(), Status>>,
) -> Result<(), Status> {
    let timed_out = async {
        match forward_chunks(chunks, outgoing).await {
            Err(SendTimeoutError::Timeout(_)) => Status::deadline_exceeded("the member has stopped reading"),
            // If the peer closed the stream early, its response gives the reason, so wait for that as well.
            Ok(()) | Err(SendTimeoutError::Closed(_)) => {
                tokio::time::sleep(RESPONSE_TIMEOUT).await;
                Status::deadline_exceeded("the member took too long to respond")
            }
        }
    };
    tokio::select! {
        result = response => result,
        status = timed_out => Err(status),
    }
}

/// Moves each chunk from `chunks` to `outgoing` as soon as there is capacity, until `chunks` is closed.
///
/// # Errors
/// If a chunk is not accepted within `CHUNK_TIMEOUT`, or the receiver is dropped.
pub(super) async fn forward_chunks<T>(
    mut chunks: mpsc::Receiver<T>,
    outgoing: mpsc::Sender<T>,
) -> Result<(), SendTimeoutError<T>> {
    while let Some(chunk) = chunks.recv().await {
        outgoing.send_timeout(chunk, CHUNK_TIMEOUT).await?;
    }
    Ok(())
}

/// Reads the snapshot into `chunks`, with the raft message attached to the first chunk. Stops early if the receiver is
/// dropped. Must run on a thread that may block.
fn read_chunks(
    message: Message,
    source: SnapshotSource,
    chunks: &mpsc::Sender<pb::SnapshotPiece>,
) -> Result<(), snapshot::Error> {
    let mut message = Some(to_wire(message));
    for chunk in source.chunks() {
        let chunk = pb::SnapshotPiece { message: message.take(), data: chunk? };
        if chunks.blocking_send(chunk).is_err() {
            break;
        }
    }
    Ok(())
}

impl PeerService {
    /// Receives a snapshot. Responds once it is complete, durable, and passed to consensus.
    pub(super) async fn receive_snapshot(
        &self,
        from: MemberId,
        mut chunks: Streaming<pb::SnapshotPiece>,
    ) -> Result<pb::SnapshotReply, Status> {
        self.accept_snapshot(from, self.import_snapshot(from, &mut chunks))
            .await
            .map(|()| pb::SnapshotReply {})
    }

    /// Awaits the import of a snapshot from `from`, updates the metrics, and passes the result to consensus.
    pub(super) async fn accept_snapshot(
        &self,
        from: MemberId,
        import: impl Future<Output = Result<LeaderSnapshot, Status>>,
    ) -> Result<(), Status> {
        // Accept snapshots only from known peers. A real leader counts as one even if it is not in the member list yet,
        // because it has already connected and therefore has a link.
        if !self.is_known_peer(from) {
            return Err(Status::permission_denied("the sender of the snapshot is not a known member"));
        }
        let label = format!("{:x}", from.0);
        let metrics = &self.peers.0.metrics;
        // Use a guard for the gauge, because this future is dropped if the leader disconnects.
        let receiving = GaugeGuard::start(metrics.snapshots_receiving.with_label_values(&[&label]));
        let timer = metrics.snapshot_receive_seconds.with_label_values(&[&label]).start_timer();
        let imported = import.await;
        timer.observe_duration();
        drop(receiving);
        match imported {
            Ok(received) => {
                metrics.snapshots_received.with_label_values(&[&label]).inc();
                self.consensus.receive_snapshot(received);
                Ok(())
            }
            Err(status) => {
                tracing::warn!(from = label, error = status.message(), "failed to receive a snapshot");
                metrics.snapshot_receive_failures.with_label_values(&[&label]).inc();
                Err(status)
            }
        }
    }

    async fn import_snapshot(
        &self,
        from: MemberId,
        chunks: &mut Streaming<pb::SnapshotPiece>,
    ) -> Result<LeaderSnapshot, Status> {
        let first = next_chunk(chunks).await?.ok_or_else(|| Status::invalid_argument("it has no chunks"))?;
        let message = first.message.ok_or_else(|| Status::invalid_argument("it has no message"))?;
        if message.from != from.0 || message.to != self.peers.0.member.0 || message.term > i64::MAX as u64 {
            return Err(Status::invalid_argument("its message is not for this member"));
        }
        tracing::info!(from = %format!("{:x}", from.0), "receiving a snapshot from a member");
        let mut incoming =
            self.importer.begin().map_err(|error| Status::unavailable(error.receive_failure_message()))?;
        let (queue, queued) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let writing = tokio::task::spawn_blocking(move || {
            write_chunks(&mut incoming, queued)?;
            incoming.finish()
        });
        let mut next = Some(first.data);
        while let Some(data) = next.take() {
            if queue.send(data).await.is_err() {
                // The writing thread has failed, and its result holds the error.
                break;
            }
            next = next_chunk(chunks).await?.map(|chunk| chunk.data);
        }
        // Closing the queue makes the writing thread finish the snapshot. If the stream breaks earlier, the thread
        // finds the snapshot incomplete.
        drop(queue);
        let received = writing.await.map_err(|error| Status::internal(error.to_string()))?;
        let received = received.map_err(|error| Status::unavailable(error.receive_failure_message()))?;
        let mut for_raft = Message::default();
        (for_raft.from, for_raft.to, for_raft.term) = (message.from, message.to, message.term);
        let (position, members) = (received.position(), Membership::clone(&received.members()));
        Ok(LeaderSnapshot { message: for_raft, position, members, snapshot: Box::new(received) })
    }
}

async fn next_chunk(chunks: &mut Streaming<pb::SnapshotPiece>) -> Result<Option<pb::SnapshotPiece>, Status> {
    let chunk = tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()).await;
    chunk.map_err(|_elapsed| Status::deadline_exceeded("timed out waiting for the next chunk"))?
}

/// Writes chunks to `incoming` until the channel is closed. Must run on a thread that may block.
pub(super) fn write_chunks(
    incoming: &mut IncomingSnapshot,
    mut chunks: mpsc::Receiver<Bytes>,
) -> Result<(), snapshot::Error> {
    while let Some(chunk) = chunks.blocking_recv() {
        incoming.write(&chunk)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use tonic::Code;

    use super::*;

    type ChunkReceiver = mpsc::Receiver<pb::SnapshotPiece>;

    /// Delivers `count` chunks to a simulated member. Returns the result and the elapsed time.
    async fn delivered(
        count: usize,
        member: impl AsyncFnOnce(ChunkReceiver) -> Result<(), Status>,
    ) -> (Result<(), Code>, Duration) {
        let (read, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let (outgoing, receiver) = mpsc::channel(1);
        let reading = tokio::spawn(async move {
            for _ in 0..count {
                if read.send(pb::SnapshotPiece::default()).await.is_err() {
                    return;
                }
            }
        });
        let start = Instant::now();
        let result = deliver(chunks, outgoing, member(receiver)).await.map_err(|status| status.code());
        let took = start.elapsed();
        reading.await.expect("it does not panic");
        (result, took)
    }

    async fn take(receiver: &mut ChunkReceiver, count: usize) {
        for _ in 0..count {
            receiver.recv().await.expect("there are more");
        }
    }

    /// Prevents this bug: a large snapshot over a slow link was aborted after ten minutes.
    #[tokio::test(start_paused = true)]
    async fn a_transfer_continues_while_chunks_are_accepted() {
        let slow = CHUNK_TIMEOUT - Duration::from_secs(1);
        let (result, took) = delivered(100, async |mut receiver| {
            for _ in 0..100 {
                tokio::time::advance(slow).await;
                take(&mut receiver, 1).await;
            }
            assert!(receiver.recv().await.is_none(), "there are no more pieces");
            Ok(())
        })
        .await;
        assert_eq!((result, took), (Ok(()), 100 * slow));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_stops_reading_times_out() {
        let stalled = delivered(100, async |mut receiver| {
            take(&mut receiver, 10).await;
            std::future::pending().await
        });
        assert_eq!(stalled.await, (Err(Code::DeadlineExceeded), CHUNK_TIMEOUT));
        let silent = delivered(10, async |mut receiver| {
            take(&mut receiver, 10).await;
            std::future::pending().await
        });
        assert_eq!(silent.await, (Err(Code::DeadlineExceeded), RESPONSE_TIMEOUT));
    }

    /// Prevents this bug: every error on the sending side was reported as a corrupt snapshot.
    #[tokio::test]
    async fn a_read_error_takes_precedence_over_the_receivers_error() {
        let (outgoing, mut receiver) = mpsc::channel::<()>(1);
        let response = async {
            while receiver.recv().await.is_some() {}
            Err(Status::unavailable("it is incomplete"))
        };
        let result = read_and_deliver(|_| Err(snapshot::Error::Expired), outgoing, response).await;
        assert!(result.is_err_and(|status| status.message().contains("at least 1 MiB/s")));
    }

    #[tokio::test(start_paused = true)]
    async fn the_refusal_of_a_member_is_returned() {
        let late = 2 * CHUNK_TIMEOUT;
        let refused = delivered(100, async |mut receiver| {
            take(&mut receiver, 10).await;
            drop(receiver);
            tokio::time::advance(late).await;
            Err(Status::unavailable("no room"))
        });
        assert_eq!(refused.await, (Err(Code::Unavailable), late));
    }
}
