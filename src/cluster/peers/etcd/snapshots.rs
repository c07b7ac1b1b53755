//! Sends snapshots to etcd members and receives them from etcd. A snapshot is one HTTP request, whose body is the
//! length-prefixed raft message followed by etcd's database file.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use http::{Method, StatusCode};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

use super::super::handshake::broken;
use super::super::snapshot_transfer::{MAX_QUEUED_CHUNKS, read_and_deliver};
use super::super::{PeerService, Peers};
use super::bodies::next_bytes;
use super::frames::{EtcdStream, StreamDecoder};
use super::routes::SNAPSHOT;
use crate::base::ids::{LogIndex, LogPosition, MemberId, Term};
use crate::pipeline::consensus::{LeaderSnapshot, Message, MessageType};
use crate::state::etcd_files::{self, Export, Restore, minor_version};
use crate::state::members::Membership;
use crate::state::snapshot::{self, IncomingSnapshot, ReceivedSnapshot, SnapshotSource};
use crate::storage::disk::private_file;
use crate::wire::etcd_raft::{self, ConfState, EtcdSnapshot};

const CHUNK_BYTES: usize = 1 << 20;
/// From this version on, etcd keeps the members in its database up to date.
const MEMBERS_IN_DATABASE: (u32, u32) = (3, 6);
/// How often a warning is logged while a snapshot from etcd is still arriving.
const SLOW_TRANSFER_INTERVAL: Duration = Duration::from_secs(30);

type ConversionError = Box<dyn std::error::Error + Send + Sync>;

/// Deletes a file when it is dropped.
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::debug!(%error, "cannot delete a received snapshot");
        }
    }
}

impl Peers {
    pub(in crate::cluster::peers) async fn send_snapshot_to_etcd(
        &self,
        message: Message,
        state: SnapshotSource,
    ) -> Result<(), Status> {
        let session = self.unrestricted_session(MemberId(message.to))?;
        let ((outgoing, receiver), (report_complete, complete)) = (mpsc::channel(1), oneshot::channel());
        let read = move |chunks: &mpsc::Sender<Bytes>| {
            read_chunks(&message, state, chunks).map(|()| report_complete.send(()).unwrap_or_default())
        };
        // etcd treats any body that ends normally as a complete file, so a read failure must abort the request with an
        // error.
        let failure = futures_util::stream::once(complete).filter_map(|complete| {
            complete.is_err().then(|| Err(Status::internal("cannot read the snapshot")))
        });
        let frames = ReceiverStream::new(receiver).map(|chunk| Ok(Frame::data(chunk))).chain(failure);
        let response = async {
            let response =
                session.client.open(Method::POST, SNAPSHOT, Body::new(StreamBody::new(frames))).await;
            match response.map_err(broken)?.status() {
                StatusCode::NO_CONTENT => Ok(()),
                status => Err(Status::unavailable(format!("etcd responded with {status}"))),
            }
        };
        read_and_deliver(read, outgoing, response).await
    }
}

/// Encodes the raft message and the state as etcd's database file, and sends them to `chunks`. Must run on a thread
/// that may block.
fn read_chunks(
    message: &Message,
    state: SnapshotSource,
    chunks: &mpsc::Sender<Bytes>,
) -> Result<(), snapshot::Error> {
    let metadata = etcd_files::snapshot_metadata(state.position(), state.members());
    let snapshot = Some(EtcdSnapshot { data: etcd_files::v2_store(state.members()), metadata });
    let (kind, &Message { to, from, term, .. }) = (MessageType::MsgSnapshot as u32, message);
    let mut chunk = BytesMut::new();
    let message = etcd_raft::EtcdMessage { kind, to, from, term, snapshot, ..Default::default() };
    EtcdStream::Messages.put(&message.encode_to_vec(), &mut chunk);
    let send = |chunk: &mut BytesMut| {
        chunks.blocking_send(chunk.split().freeze()).map_err(|_closed| snapshot::Error::Expired)
    };
    let export = Export::for_member(state);
    chunk.put_slice(&export.layout()?.encode());
    export.write(&mut |page| {
        chunk.put_slice(&page);
        if chunk.len() < CHUNK_BYTES { Ok(()) } else { send(&mut chunk) }
    })?;
    send(&mut chunk)
}

impl PeerService {
    /// Saves the database that an etcd leader sends, and converts it into a second store.
    pub(super) async fn import_from_etcd(
        &self,
        from: MemberId,
        mut body: Incoming,
    ) -> Result<LeaderSnapshot, Status> {
        let (mut decoder, mut reservation) =
            (StreamDecoder::new(EtcdStream::Messages), self.peers.0.etcd.request_budget.reservation());
        let message = loop {
            if let Some(message) = decoder.next().map_err(broken)? {
                break message;
            }
            if !reservation.read(&mut body, &mut decoder.received).await? {
                return Err(Status::invalid_argument("it has no message"));
            }
        };
        let snapshot = message.snapshot.unwrap_or_default();
        let metadata = &snapshot.metadata;
        let is_in_range = [message.term, metadata.term, metadata.index]
            .iter()
            .all(|number| (1..=i64::MAX as u64).contains(number));
        if message.from != from.0 || message.to != self.peers.0.member.0 || !is_in_range {
            return Err(Status::invalid_argument("its message is not for this member"));
        }
        tracing::info!(from = %format!("{:x}", from.0), "receiving a snapshot from a member");
        let importer = self.importer.clone();
        let (path, (queue, chunks)) =
            (self.peers.0.etcd.snapshot_file.clone(), mpsc::channel(MAX_QUEUED_CHUNKS));
        // The importer allows only one snapshot at a time, so no other transfer can be using the file at `path`.
        let converting =
            tokio::task::spawn_blocking(move || convert(&path, chunks, importer.begin()?, &snapshot));
        let receiving = async {
            let mut next = Some(decoder.received.freeze());
            // If the converting thread stops accepting chunks, it has failed, and its result holds the error.
            while queue.send(next.clone()).await.is_ok() && next.is_some() {
                next = next_bytes(&mut body).await?;
            }
            Ok::<_, Status>(())
        };
        tokio::select! {
            received = receiving => received?,
            never = warn_while_receiving(from) => never,
        }
        let received = converting.await.map_err(|error| Status::internal(error.to_string()))?;
        let received = received.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut for_raft = Message::default();
        (for_raft.from, for_raft.to, for_raft.term) = (message.from, message.to, message.term);
        let (position, members) = (received.position(), Membership::clone(&received.members()));
        Ok(LeaderSnapshot { message: for_raft, position, members, snapshot: Box::new(received) })
    }
}

/// Logs a periodic warning while a snapshot arrives, because etcd cannot reuse free pages while it sends its database.
/// The transfer is not aborted, because an overall time limit would keep a large store from ever arriving.
async fn warn_while_receiving(from: MemberId) -> ! {
    let start = Instant::now();
    loop {
        tokio::time::sleep(SLOW_TRANSFER_INTERVAL).await;
        tracing::warn!(
            from = %format!("{:x}", from.0),
            seconds = start.elapsed().as_secs(),
            "the snapshot from etcd is still arriving, and etcd's database grows with every write until it ends; if \
             the database nears its quota, remove this member first, and only then defragment etcd"
        );
    }
}

/// Writes etcd's database from `chunks` to `path`, and converts it into a Decklog store. A `None` chunk marks the end
/// of the file. Must run on a thread that may block.
fn convert(
    path: &Path,
    mut chunks: mpsc::Receiver<Option<Bytes>>,
    incoming: IncomingSnapshot,
    snapshot: &EtcdSnapshot,
) -> Result<ReceivedSnapshot, ConversionError> {
    let mut file = private_file().truncate(true).open(path)?;
    let temp_file = TempFile(path.to_owned());
    while let Some(chunk) = chunks.blocking_recv().ok_or("the connection is lost")? {
        file.write_all(&chunk)?;
    }
    let database = Restore::open(path, None)?;
    drop(temp_file);
    let cluster = database.cluster()?;
    let metadata = &snapshot.metadata;
    let declared = LogPosition { index: LogIndex(metadata.index), term: Term(metadata.term) };
    // After etcd restarts, its database may be ahead of the entries that it has reapplied, and so of the index in the
    // raft message.
    let is_ahead = cluster.position.index > declared.index;
    if cluster.members.mixed().and_then(minor_version) >= Some(MEMBERS_IN_DATABASE) {
        let position = if is_ahead { cluster.position } else { declared };
        return Ok(database.fill(incoming, position, &cluster.members, &mut |_| {})?);
    }
    if is_ahead {
        return Err("its database is newer than its member list; the leader will send another one".into());
    }
    let members = members_in_message(snapshot)?;
    let version = members.mixed().or(cluster.members.mixed()).map(str::to_owned);
    let downgrade = cluster.members.downgrade().map(str::to_owned);
    Ok(database.fill(
        incoming,
        declared,
        &members.with_mixed(version).with_downgrade(downgrade),
        &mut |_| {},
    )?)
}

/// Returns the membership from the v2 store in the snapshot message, which is where etcd 3.5 keeps it reliably. Its
/// database misses promotions and URL updates before 3.5.20, and may keep removed members before 3.5.26.
fn members_in_message(snapshot: &EtcdSnapshot) -> Result<Membership, ConversionError> {
    let stored = etcd_files::members_in_v2_store(&snapshot.data).ok_or("its members are invalid")?;
    let ConfState { voters, learners, .. } = &snapshot.metadata.conf_state;
    let mut members = stored.list();
    let in_raft: BTreeSet<_> = voters.iter().chain(learners).collect();
    if !members.iter().map(|member| &member.id).eq(in_raft) {
        return Err("the leader's member list differs from its raft configuration; replace the leader".into());
    }
    // The raft configuration decides who votes. Before etcd 3.5.31, updating a learner marks it as a voter in the
    // member list only.
    members.iter_mut().for_each(|member| member.is_learner = learners.contains(&member.id));
    let version = stored.mixed().map(str::to_owned);
    Ok(Membership::new(members).with_removed(stored.removed().collect()).with_mixed(version))
}
