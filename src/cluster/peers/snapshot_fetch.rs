//! Fetches a snapshot from any member, for a member that has lost its store. The fetching member takes no part in the
//! cluster until it has the snapshot. The source sends the state that it has applied, which is all committed, so it
//! need not be the leader.

use prost::Message as _;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::requests::root_cause;
use super::service::PeerService;
use super::snapshot_transfer::{CHUNK_TIMEOUT, forward_chunks, write_chunks};
use super::{endpoint, metadata, says_removed};
use crate::base::ids::{ClusterId, LogIndex, LogPosition, MemberId};
use crate::net::Tls;
use crate::state::snapshot::{Importer, ReceivedSnapshot, SnapshotSource};
use crate::storage::datadir::Incarnation;
use crate::wire::peer as pb;
use crate::wire::peer::peer_client::PeerClient;

/// Maximum number of snapshot chunks buffered between reading and sending, and between receiving and writing.
const MAX_QUEUED_CHUNKS: usize = 4;

/// A snapshot chunk for the requesting member, or the error that aborts the transfer.
type ChunkResult = Result<pb::SnapshotPiece, Status>;

/// A request for the snapshot that a member needs after it has lost its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotFetch {
    pub cluster: ClusterId,
    /// The requesting member.
    pub member: MemberId,
    pub incarnation: Incarnation,
    /// The snapshot must include the raft entry with this index.
    pub at_least: LogIndex,
    /// If true, the snapshot must include everything that was committed before the request.
    pub confirmed: bool,
}

/// Why a snapshot could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The source reports that the requesting member was removed.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The snapshot cannot be stored locally, or is corrupt.
    #[error(transparent)]
    Store(#[from] crate::state::snapshot::Error),
    #[error("{0}")]
    NotNow(String),
}

impl SnapshotFetch {
    /// Fetches a snapshot from member `from` at `url`. When this returns, the snapshot is complete and durable, but not
    /// installed.
    ///
    /// # Errors
    /// See `FetchError`.
    pub async fn fetch(
        &self,
        from: MemberId,
        url: &str,
        (importer, tls): (&Importer, &Tls),
    ) -> Result<ReceivedSnapshot, FetchError> {
        let mut chunks = self.open_stream(from, url, tls).await?;
        let mut incoming = importer.begin()?;
        let (queue, queued) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let writing =
            tokio::task::spawn_blocking(move || write_chunks(&mut incoming, queued).map(|()| incoming));
        let streamed = receive_chunks(&mut chunks, queue).await;
        let written = writing.await.map_err(|error| FetchError::NotNow(error.to_string()))?;
        streamed?;
        let incoming = written?;
        let received = tokio::task::spawn_blocking(move || incoming.finish()).await;
        let received = received.map_err(|error| FetchError::NotNow(error.to_string()))??;
        self.check(&received.position(), received.members().contains(self.member))?;
        Ok(received)
    }

    /// Checks that member `from` would provide this snapshot, by starting the transfer and cancelling it immediately.
    pub(crate) async fn try_source(&self, from: MemberId, url: &str, tls: &Tls) -> Result<(), FetchError> {
        self.open_stream(from, url, tls).await.map(drop)
    }

    async fn open_stream(
        &self,
        from: MemberId,
        url: &str,
        tls: &Tls,
    ) -> Result<Streaming<pb::SnapshotPiece>, FetchError> {
        let not_now = |error: &dyn std::fmt::Display| FetchError::NotNow(format!("{url}: {error}"));
        let (endpoint, dialer) = endpoint(url, tls).ok_or_else(|| not_now(&"invalid URL"))?;
        let channel = endpoint.connect_with_connector(dialer).await;
        let channel = channel.map_err(|error| not_now(&root_cause(&error)))?;
        let wanted = pb::StateRequest { at_least: self.at_least.0, confirmed: self.confirmed };
        let mut request = tonic::Request::new(wanted);
        *request.metadata_mut() = metadata(self.cluster, (self.member, self.incarnation), from);
        let mut client = PeerClient::new(channel).max_decoding_message_size(super::MAX_CALL_BYTES);
        match tokio::time::timeout(CHUNK_TIMEOUT, client.state(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if says_removed(&status) => Err(FetchError::Removed),
            Ok(Err(status)) => Err(not_now(&status.message())),
            Err(elapsed) => Err(not_now(&elapsed)),
        }
    }

    fn check(&self, position: &LogPosition, is_member: bool) -> Result<(), FetchError> {
        if position.index < self.at_least {
            let (found, wanted) = (position.index, self.at_least);
            return Err(FetchError::NotNow(format!(
                "its snapshot ends at entry {found}, and this member's WAL begins after entry {wanted}"
            )));
        }
        if !is_member {
            return Err(FetchError::NotNow("its snapshot does not list this member".to_owned()));
        }
        Ok(())
    }
}

async fn receive_chunks(
    chunks: &mut Streaming<pb::SnapshotPiece>,
    queue: mpsc::Sender<bytes::Bytes>,
) -> Result<(), FetchError> {
    let not_now = |error: &dyn std::fmt::Display| FetchError::NotNow(error.to_string());
    loop {
        let chunk = tokio::time::timeout(CHUNK_TIMEOUT, chunks.message()).await;
        let chunk = chunk.map_err(|elapsed| not_now(&elapsed))?;
        let Some(chunk) = chunk.map_err(|status| not_now(&status.message()))? else {
            return Ok(());
        };
        if queue.send(chunk.data).await.is_err() {
            // The writing thread has failed, and its result holds the error.
            return Ok(());
        }
    }
}

impl PeerService {
    /// Streams a snapshot to a member that has lost its store. Serves one snapshot at a time, and only to known
    /// members. A member that this one does not know yet retries.
    pub(super) async fn provide_snapshot(
        &self,
        to: MemberId,
        wanted: pb::StateRequest,
    ) -> Result<mpsc::Receiver<ChunkResult>, Status> {
        if !self.members.now().contains(to) {
            return Err(Status::permission_denied("the requesting member is not known here"));
        }
        let busy = |_| Status::unavailable("another member is already receiving a snapshot");
        let permit = self.peers.0.snapshot_fetch.clone().try_acquire_owned().map_err(busy)?;
        let unavailable =
            |error: crate::pipeline::consensus::ConsensusError| Status::unavailable(error.to_string());
        if wanted.confirmed {
            self.consensus.read_barrier().await.map_err(unavailable)?;
        }
        let source = self.consensus.provide_snapshot().await.map_err(unavailable)?;
        let position = source.position();
        if position.index.0 < wanted.at_least.max(1) {
            return Err(Status::failed_precondition(format!(
                "its snapshot ends at entry {}, but entry {} is needed",
                position.index, wanted.at_least
            )));
        }
        let member = format!("{:x}", to.0);
        tracing::info!(
            to = member,
            index = position.index.0,
            "sending a snapshot to a member that has lost its store"
        );
        let (read, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let (outgoing, receiver) = mpsc::channel(1);
        tokio::spawn(forward_until_stalled(chunks, outgoing));
        let metrics = self.peers.0.metrics.clone();
        tokio::task::spawn_blocking(move || {
            read_chunks(source, &read, |bytes| {
                metrics.peer_sent_bytes.with_label_values(&[&member]).inc_by(bytes as u64);
            });
            drop(permit);
        });
        Ok(receiver)
    }
}

/// Forwards snapshot chunks to the requesting member. If that member accepts none for too long, gives up, which also
/// stops the reading thread. The member then detects that its snapshot is incomplete.
async fn forward_until_stalled(chunks: mpsc::Receiver<ChunkResult>, outgoing: mpsc::Sender<ChunkResult>) {
    if let Err(error) = forward_chunks(chunks, outgoing).await {
        tracing::warn!(%error, "aborted a snapshot: the receiver is not reading it");
    }
}

/// Reads the snapshot into `chunks`, until it is complete or the receiver is dropped. Must run on a thread that may
/// block.
fn read_chunks(source: SnapshotSource, chunks: &mpsc::Sender<ChunkResult>, count_bytes: impl Fn(usize)) {
    for chunk in source.chunks() {
        let chunk = chunk.map(|data| pb::SnapshotPiece { message: None, data });
        let chunk = chunk.map_err(|error| Status::internal(error.to_string()));
        count_bytes(chunk.as_ref().map_or(0, pb::SnapshotPiece::encoded_len));
        if chunks.blocking_send(chunk).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unread_snapshot_is_aborted() {
        let (read, chunks) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let (outgoing, mut receiver) = mpsc::channel(1);
        let start = Instant::now();
        let forwarding = tokio::spawn(forward_until_stalled(chunks, outgoing));
        for _ in 0..3 {
            read.send(Ok(pb::SnapshotPiece::default())).await.expect("the piece is accepted");
        }
        tokio::time::timeout(2 * CHUNK_TIMEOUT, read.closed()).await.expect("the fetch is aborted");
        assert_eq!(start.elapsed().as_secs(), CHUNK_TIMEOUT.as_secs());
        forwarding.await.expect("no panic");
        assert!(receiver.recv().await.is_some(), "the piece that was sent");
        assert!(receiver.recv().await.is_none());
    }
}
