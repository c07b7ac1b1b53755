//! Fetches a snapshot from any member, for a member that has lost its own store. Until it has the snapshot, that
//! member takes no part in the cluster. The asked member sends the state that it has applied. All of that is
//! committed, no matter who leads.

use prost::Message as _;
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::ask::root_cause;
use super::service::PeerService;
use super::snapshot_transfer::{PIECE_TIMEOUT, forward_pieces, write_pieces};
use super::{endpoint, metadata, says_removed};
use crate::base::ids::{ClusterId, LogIndex, LogPosition, MemberId};
use crate::net::Tls;
use crate::state::snapshot::{Importer, ReceivedSnapshot, SnapshotSource};
use crate::storage::datadir::Incarnation;
use crate::wire::peer as pb;
use crate::wire::peer::peer_client::PeerClient;

/// The most pieces between reading and sending, and between receiving and writing.
const MAX_QUEUED_PIECES: usize = 4;

/// A piece for the asking member, or the error that ends the transfer.
type Piece = Result<pb::SnapshotPiece, Status>;

/// The snapshot that a member needs after it has lost its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotFetch {
    pub cluster: ClusterId,
    /// The member that asks.
    pub member: MemberId,
    pub incarnation: Incarnation,
    /// The snapshot must include this entry.
    pub at_least: LogIndex,
    /// The snapshot must include everything that was committed before the request.
    pub confirmed: bool,
}

/// Why a snapshot could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The asked member reports that this one was removed.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The snapshot cannot be stored here, or is damaged.
    #[error(transparent)]
    Store(#[from] crate::state::snapshot::Error),
    #[error("{0}")]
    NotNow(String),
}

impl SnapshotFetch {
    /// Fetches the snapshot of member `from` at `url`. It is complete and durable when this returns, but not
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
        let mut pieces = self.ask(from, url, tls).await?;
        let mut incoming = importer.begin()?;
        let (queue, waiting) = mpsc::channel(MAX_QUEUED_PIECES);
        let writing =
            tokio::task::spawn_blocking(move || write_pieces(&mut incoming, waiting).map(|()| incoming));
        let taken = take_pieces(&mut pieces, queue).await;
        let written = writing.await.map_err(|error| FetchError::NotNow(error.to_string()))?;
        taken?;
        let incoming = written?;
        let received = tokio::task::spawn_blocking(move || incoming.finish()).await;
        let received = received.map_err(|error| FetchError::NotNow(error.to_string()))??;
        self.check(&received.position(), received.members().contains(self.member))?;
        Ok(received)
    }

    /// Succeeds if the member begins to send this snapshot, and then hangs up.
    pub(crate) async fn try_source(&self, from: MemberId, url: &str, tls: &Tls) -> Result<(), FetchError> {
        self.ask(from, url, tls).await.map(drop)
    }

    async fn ask(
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
        match tokio::time::timeout(PIECE_TIMEOUT, client.state(request)).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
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

async fn take_pieces(
    pieces: &mut Streaming<pb::SnapshotPiece>,
    queue: mpsc::Sender<bytes::Bytes>,
) -> Result<(), FetchError> {
    let not_now = |error: &dyn std::fmt::Display| FetchError::NotNow(error.to_string());
    loop {
        let piece = tokio::time::timeout(PIECE_TIMEOUT, pieces.message()).await;
        let piece = piece.map_err(|elapsed| not_now(&elapsed))?;
        let Some(piece) = piece.map_err(|status| not_now(&status.message()))? else {
            return Ok(());
        };
        if queue.send(piece.data).await.is_err() {
            // The writing thread returns the error.
            return Ok(());
        }
    }
}

impl PeerService {
    /// Sends a snapshot to a member that has lost its store, one at a time. Only known members may ask. A member that
    /// is not known here yet asks again.
    pub(super) async fn provide_snapshot(
        &self,
        to: MemberId,
        wanted: pb::StateRequest,
    ) -> Result<mpsc::Receiver<Piece>, Status> {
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
        let capture = self.consensus.provide_snapshot().await.map_err(unavailable)?;
        let position = capture.position();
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
        let (read, pieces) = mpsc::channel(MAX_QUEUED_PIECES);
        let (taken, receiver) = mpsc::channel(1);
        tokio::spawn(forward_until_stalled(pieces, taken));
        let metrics = self.peers.0.metrics.clone();
        tokio::task::spawn_blocking(move || {
            read_pieces(capture, &read, |bytes| {
                metrics.peer_sent_bytes.with_label_values(&[&member]).inc_by(bytes as u64);
            });
            drop(permit);
        });
        Ok(receiver)
    }
}

/// Passes on the pieces. Ends, and ends the reading, when the asking member takes nothing for too long. That member
/// then notices that its snapshot is incomplete.
async fn forward_until_stalled(pieces: mpsc::Receiver<Piece>, taken: mpsc::Sender<Piece>) {
    if let Err(error) = forward_pieces(pieces, taken).await {
        tracing::warn!(%error, "aborted a snapshot: the receiver is not reading it");
    }
}

/// Runs on a thread that may block. Ends when the receiver is gone.
fn read_pieces(capture: SnapshotSource, pieces: &mpsc::Sender<Piece>, count: impl Fn(usize)) {
    for piece in capture.pieces() {
        let piece = piece.map(|data| pb::SnapshotPiece { message: None, data });
        let piece = piece.map_err(|error| Status::internal(error.to_string()));
        count(piece.as_ref().map_or(0, pb::SnapshotPiece::encoded_len));
        if pieces.blocking_send(piece).is_err() {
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
        let (read, pieces) = mpsc::channel(MAX_QUEUED_PIECES);
        let (taken, mut receiver) = mpsc::channel(1);
        let began = Instant::now();
        let forwarding = tokio::spawn(forward_until_stalled(pieces, taken));
        for _ in 0..3 {
            read.send(Ok(pb::SnapshotPiece::default())).await.expect("the piece is accepted");
        }
        tokio::time::timeout(2 * PIECE_TIMEOUT, read.closed()).await.expect("the fetch is aborted");
        assert_eq!(began.elapsed().as_secs(), PIECE_TIMEOUT.as_secs());
        forwarding.await.expect("no panic");
        assert!(receiver.recv().await.is_some(), "the piece that was sent");
        assert!(receiver.recv().await.is_none());
    }
}
