//! A member with peers, but without its threads: its links, the peers that it accepts, and its metrics.

mod links;
mod refusals;
mod unknown_peer_links;

use std::collections::BTreeSet;
use std::ffi::OsString;

use raft::eraftpb::MessageType;
use tokio_stream::Stream;
use tonic::Code;

use super::frames::FrameReader;
use super::service::PeerService;
use super::snapshot_transfer::{OFFER_TIMEOUT, PIECE_TIMEOUT};
use super::*;
use crate::cluster::leader::Leader;
use crate::config::{self, Invocation};
use crate::net::SharedStream;
use crate::net::testing::{no_tls, shared};
use crate::pipeline::apply::Applier;
use crate::pipeline::consensus::{BEGINNING, Loop, LoopParts, Message, Network, Transport, idle_loop};
use crate::state::command::MemberChange;
use crate::state::lease::Leases;
use crate::state::members::Members;
use crate::state::mvcc::Keyspace;
use crate::state::snapshot::Importer;
use crate::state::{ReplicatedState, Tables};
use crate::storage::datadir::MemberIdentity;
use crate::storage::wal::WalOptions;
use crate::storage::{MemoryStore, Store};
use crate::wire::etcdserverpb::Member;
use crate::wire::log::member_change::Kind as Change;
use crate::wire::peer as pb;
use crate::wire::peer::peer_client::PeerClient;

const OWN: MemberId = MemberId(1);
const OTHER: MemberId = MemberId(2);
const STRANGER: MemberId = MemberId(0xabc);
const CLUSTER: ClusterId = ClusterId(9);
/// Nothing listens at this address.
const NOWHERE: &str = "http://127.0.0.1:9";

/// Member 1 of the members 1 and 2.
struct Rig {
    service: PeerService,
    outbound: Outbound,
    _consensus: (Loop, LoopParts),
    _folder: tempfile::TempDir,
}

impl Rig {
    fn new() -> Self {
        Self::with_removed(&[])
    }

    /// The log of this member has removed `ids`, but its store does not know that yet.
    fn with_removed(ids: &[MemberId]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let (metrics, members) = (Metrics::new(false), membership(&[OWN, OTHER]));
        let peers = Peers::new(
            &data_dir(folder.path()),
            ids.iter().copied().collect::<BTreeSet<_>>(),
            tokio::runtime::Handle::current(),
            Tables::new(members.clone()),
            (metrics.clone(), no_tls()),
        );
        let options = WalOptions { segment_bytes: 4096 };
        let (consensus, parts) = idle_loop(Arc::default(), options, &members, &metrics);
        let mut outbound = peers.outbound(&parts.handle, Membership::default());
        outbound.set_members(&members);
        let leader = Leader {
            own: OWN,
            consensus: parts.handle.clone(),
            leases: Leases::default(),
            members: Members::new(members.clone()),
            metrics,
            extension: Duration::ZERO,
            strict: false,
            max_learners: 1,
        };
        let service = PeerService {
            peers,
            consensus_runtime: tokio::runtime::Handle::current(),
            consensus: parts.handle.clone(),
            members: Members::new(members),
            importer: Importer::new(|| Ok(Arc::new(MemoryStore::new()) as Arc<dyn Store>)),
            leader,
        };
        Self { service, outbound, _consensus: (consensus, parts), _folder: folder }
    }

    fn link_back(&self, unknown: MemberId) -> Option<unknown_peers::LinkGuard> {
        self.service.peers.link_back(&self.service.consensus, unknown, &[NOWHERE.to_owned()])
    }

    fn is_unknown(&self, member: MemberId) -> Option<bool> {
        self.service.peers.0.links.lock().get(&member).map(Link::is_unknown)
    }

    /// Sends these pieces as a snapshot from `from`. Returns the refusal.
    async fn send_snapshot(&self, from: MemberId, pieces: Vec<pb::SnapshotPiece>) -> Status {
        self.stream_snapshot(from, tokio_stream::iter(pieces)).await
    }

    async fn stream_snapshot(
        &self,
        from: MemberId,
        pieces: impl Stream<Item = pb::SnapshotPiece> + Send + 'static,
    ) -> Status {
        let mut request = tonic::Request::new(pieces);
        *request.metadata_mut() = metadata(CLUSTER, (from, Incarnation(7)), OWN);
        let mut client = PeerClient::new(self.service.clone().server());
        client.snapshot(request).await.expect_err("an incomplete snapshot is refused")
    }

    /// Whether a metric has this id as a label.
    fn is_counted(&self, member: MemberId) -> bool {
        self.service.peers.0.metrics.text(|_| ()).contains(&format!("\"{:x}\"", member.0))
    }
}

fn membership(ids: &[MemberId]) -> Membership {
    let member =
        |id: &MemberId| Member { id: id.0, peer_ur_ls: vec![NOWHERE.to_owned()], ..Member::default() };
    Membership::new(ids.iter().map(member).collect())
}

fn data_dir(folder: &std::path::Path) -> DataDir {
    let args: Vec<OsString> = vec!["--data-dir".into(), folder.join("data").into()];
    let Ok(Invocation::Serve(config)) = config::load(args, &[], &|_| false) else {
        panic!("the arguments are a configuration");
    };
    let (joins, has_log, incarnation) = (false, false, Incarnation(5));
    let first =
        MemberIdentity { member: OWN, cluster: CLUSTER, members: Vec::new(), joins, has_log, incarnation };
    DataDir::open(&config, Some(first)).expect("opened")
}

#[tokio::test]
async fn unknown_ids_get_no_metrics() {
    let mut rig = Rig::new();
    let heartbeat = |from: MemberId| pb::RaftMessage {
        kind: MessageType::MsgHeartbeat as u32,
        from: from.0,
        to: OWN.0,
        ..Default::default()
    };
    let batch =
        |from| pb::MessageBatch { messages: vec![heartbeat(from), heartbeat(MemberId(77))], sent_at: 0 };
    rig.service.peers.deliver(&rig.service.consensus, STRANGER, batch(STRANGER));
    // Raft answers the heartbeat.
    rig.outbound.send(Message { to: STRANGER.0, ..Message::default() });
    rig.outbound.send_buffered();
    assert!(!rig.is_counted(STRANGER));
    assert!(!rig.is_counted(MemberId(77)));
    let guard = rig.link_back(STRANGER);
    rig.service.peers.deliver(&rig.service.consensus, STRANGER, batch(STRANGER));
    assert!(rig.is_counted(STRANGER));
    drop(guard);
    assert!(!rig.is_counted(STRANGER), "the peer is gone");
    rig.service.peers.deliver(&rig.service.consensus, OTHER, batch(OTHER));
    let metrics = &rig.service.peers.0.metrics;
    assert_eq!(metrics.peer_received_failures.with_label_values(&["2"]).get(), 1);
}

#[tokio::test(start_paused = true)]
async fn only_members_get_a_snapshot() {
    let rig = Rig::new();
    let wanted = pb::StateRequest { at_least: 1, confirmed: false };
    // The request of a member goes to the apply stage, which does not run here.
    let asked = rig.service.provide_snapshot(OTHER, wanted);
    let waits = tokio::time::timeout(Duration::from_secs(1), asked).await;
    assert!(waits.is_err(), "it waits");
    let asked =
        tokio::time::timeout(Duration::from_secs(1), rig.service.provide_snapshot(STRANGER, wanted)).await;
    let refused = asked.expect("it is answered at once").map_err(|status| status.code());
    assert_eq!(refused.err(), Some(Code::PermissionDenied));
}

#[tokio::test]
async fn a_snapshot_from_an_unknown_sender_is_refused() {
    let rig = Rig::new();
    let refused = rig.send_snapshot(STRANGER, vec![first_piece(STRANGER)]).await;
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::PermissionDenied, "the sender of the snapshot is not a known member")
    );
    assert!(!rig.is_counted(STRANGER));
    // A leader that is not a known member yet has opened a stream before.
    let _guard = rig.link_back(STRANGER).expect("there is room");
    let refused = rig.send_snapshot(STRANGER, Vec::new()).await;
    assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, "it has no chunks"));
}

/// The first piece of a snapshot.
fn first_piece(from: MemberId) -> pb::SnapshotPiece {
    let message = pb::RaftMessage { from: from.0, to: OWN.0, term: 2, ..Default::default() };
    pb::SnapshotPiece { message: Some(message), ..Default::default() }
}

#[tokio::test]
async fn a_snapshot_with_an_invalid_first_piece_is_refused() {
    let rig = Rig::new();
    let with = |change: fn(&mut pb::RaftMessage)| {
        let mut piece = first_piece(OTHER);
        piece.message.as_mut().map(change).expect("it has a message");
        vec![piece]
    };
    let wrong = [
        (Vec::new(), "it has no chunks"),
        (vec![pb::SnapshotPiece::default()], "it has no message"),
        (with(|message| message.from = STRANGER.0), "its message is not for this member"),
        (with(|message| message.to = OTHER.0), "its message is not for this member"),
        (with(|message| message.term = 1 << 63), "its message is not for this member"),
    ];
    let count = wrong.len() as u64;
    for (pieces, why) in wrong {
        let refused = rig.send_snapshot(OTHER, pieces).await;
        assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, why));
    }
    let mut large = first_piece(OTHER);
    large.data = vec![0; MAX_CALL_BYTES].into();
    let refused = rig.send_snapshot(OTHER, vec![large]).await;
    assert_eq!(refused.code(), Code::OutOfRange, "{refused}");
    let failures = &rig.service.peers.0.metrics.snapshot_receive_failures;
    assert_eq!(failures.with_label_values(&["2"]).get(), count + 1);
    assert!(rig.service.importer.begin().is_ok(), "no import was started");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_without_a_first_piece_times_out() {
    let rig = Rig::new();
    let began = tokio::time::Instant::now();
    let refused = rig.stream_snapshot(OTHER, tokio_stream::pending()).await;
    assert_eq!(refused.code(), Code::DeadlineExceeded, "{refused}");
    assert_eq!(began.elapsed().as_secs(), PIECE_TIMEOUT.as_secs());
}

/// Simulated clusters, seed 15912: a removed leader stopped when a learner reported the removal. The only remaining
/// voter did not know of it yet, and needed that leader's vote forever.
#[tokio::test]
async fn a_learner_reports_no_removal() {
    for is_learner in [false, true] {
        let rig = Rig::new();
        let own = Member { id: OWN.0, is_learner, ..Member::default() };
        let others = membership(&[OTHER, STRANGER]).list();
        let mut members = Membership::new(others.into_iter().chain([own]).collect());
        let removal = MemberChange { kind: Some(Change::Remove(OTHER.0)), ..MemberChange::default() };
        members.apply(&removal).expect("allowed");
        rig.service.members.replace(members);
        let refused = rig.send_snapshot(OTHER, vec![first_piece(OTHER)]).await;
        assert_eq!(says_removed(&refused), !is_learner, "{refused}");
    }
}

#[tokio::test]
async fn members_removed_by_the_log_get_no_contact() {
    let rig = Rig::with_removed(&[OTHER]);
    assert!(rig.service.members.now().contains(OTHER), "the store does not know it yet");
    let refused = rig.send_snapshot(OTHER, vec![first_piece(OTHER)]).await;
    assert!(says_removed(&refused), "{refused}");
    assert!(!rig.service.peers.has_link(OTHER));
}

/// The snapshot of an empty member.
fn capture() -> SnapshotSource {
    let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
    let keyspace = Keyspace::recover(store).expect("recovered").keyspace;
    let tables = Tables::new(membership(&[OWN, OTHER]));
    let applier = Applier::new(ReplicatedState { keyspace, tables }, BEGINNING);
    applier.capture(std::time::Instant::now())
}

/// Prevents this bug: the snapshot stayed for as long as this member led, and held up compactions.
#[tokio::test(start_paused = true)]
async fn a_snapshot_that_raft_does_not_send_is_dropped() {
    let rig = Rig::new();
    let peers = &rig.service.peers;
    let has_one = || peers.0.finished_snapshots.lock().contains_key(&OTHER);
    peers.offer_snapshot(&rig.service.consensus, OTHER, capture());
    tokio::time::sleep(OFFER_TIMEOUT / 2).await;
    assert!(has_one());
    tokio::time::sleep(OFFER_TIMEOUT).await;
    assert!(!has_one());
}

/// Prevents this bug: the snapshot was sent to its end. The receiver then discarded it, while the new leader had to wait.
#[tokio::test]
async fn a_snapshot_transfer_ends_with_the_leadership() {
    let mut rig = Rig::new();
    // Accepts connections, and sends nothing.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", silent.local_addr().expect("a bound socket has an address"));
    let other = Member { id: OTHER.0, peer_ur_ls: vec![url], ..Member::default() };
    rig.outbound.set_members(&Membership::new(vec![other]));
    let peers = rig.service.peers.clone();
    peers.offer_snapshot(&rig.service.consensus, OTHER, capture());
    let mut message = Message { to: OTHER.0, ..Message::default() };
    message.set_msg_type(MessageType::MsgSnapshot);
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (BEGINNING.index.0, BEGINNING.term.0);
    rig.outbound.send(message);
    let metrics = &peers.0.metrics;
    let (sending, failed) = (&metrics.snapshots_sending, &metrics.snapshot_send_failures);
    while sending.with_label_values(&["2"]).get() == 0 {
        tokio::task::yield_now().await;
    }
    rig.outbound.stopped_leading();
    while failed.with_label_values(&["2"]).get() == 0 {
        tokio::task::yield_now().await;
    }
    assert_eq!(sending.with_label_values(&["2"]).get(), 0);
}

/// A connection that the rig's member serves, and the task that serves it.
async fn served_connection(rig: &Rig) -> (SharedStream, tokio::task::JoinHandle<std::io::Result<()>>) {
    let (theirs, ours) = shared().await;
    let service = rig.service.clone();
    (theirs, tokio::spawn(async move { service.receive_messages(ours).await }))
}

fn hello(cluster: ClusterId, from: MemberId, to: MemberId) -> pb::Hello {
    pb::Hello {
        cluster: cluster.0,
        from: from.0,
        to: to.0,
        birth: 7,
        urls: vec![NOWHERE.to_owned()],
        release: RELEASE,
    }
}

/// Such a member would apply what it knows and skip the rest.
#[tokio::test]
async fn a_member_with_a_too_old_release_is_refused() {
    let rig = Rig::new();
    let older = pb::Hello { release: 0, ..hello(CLUSTER, OTHER, OWN) };
    let peers = &rig.service.peers;
    let refused = peers.all_know_this_release().expect_err("the other member was not met yet");
    assert!(refused.message().contains("member 2 () has not connected yet"), "{refused}");
    rig.service.identify(&older).await.expect("nothing is new yet");
    let refused = peers.all_know_this_release().expect_err("the other member does not");
    assert!(refused.message().contains("member 2 () does not support this request"), "{refused}");
    peers.0.tables.members.set_downgrade(Some("3.6.0".to_owned()));
    let refused = rig.service.identify(&older).await.expect_err("its release is too old");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    rig.service.identify(&hello(CLUSTER, OTHER, OWN)).await.expect("its release is new enough");
}

#[tokio::test]
async fn members_are_accepted_and_others_get_a_reason() {
    let rig = Rig::with_removed(&[MemberId(3)]);
    for (hello, expected) in [
        (hello(ClusterId(8), OTHER, OWN), Some("cluster ID mismatch")),
        (hello(CLUSTER, OTHER, OTHER), Some("member ID mismatch")),
        (hello(CLUSTER, MemberId(3), OWN), Some(REMOVED)),
        (hello(CLUSTER, OTHER, OWN), None),
    ] {
        let (stream, serving) = served_connection(&rig).await;
        let mut answers = FrameReader::new(1000);
        frames::write(&stream, &hello).await.expect("written");
        let answer: pb::Heard = answers.next(&stream).await.expect("read").expect("an answer");
        assert_eq!(answer.refusal.as_ref().map(|refusal| refusal.text.as_str()), expected);
        if expected.is_none() {
            let batch = pb::MessageBatch { messages: Vec::new(), sent_at: 5 };
            frames::write(&stream, &batch).await.expect("written");
            let answer: pb::Heard = answers.next(&stream).await.expect("read").expect("an answer");
            assert_eq!(answer, pb::Heard { sent_at: 5, ..pb::Heard::default() });
            drop(stream);
        }
        serving.await.expect("it does not panic").expect("the stream ended without an error");
    }
    assert!(rig.is_counted(OTHER));
}

/// A long flush blocks the thread that reads members' messages. The members must not give up on this one for that.
#[tokio::test(start_paused = true)]
async fn a_stalled_member_sends_signs_of_life() {
    let mut rig = Rig::new();
    // No thread runs this runtime.
    let stalled = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let stalled = Box::leak(Box::new(stalled));
    rig.service.consensus_runtime = stalled.handle().clone();
    let (stream, serving) = served_connection(&rig).await;
    frames::write(&stream, &hello(CLUSTER, OTHER, OWN)).await.expect("written");
    let mut answers = FrameReader::new(1000);
    for _ in 0..5 {
        let answer = tokio::time::timeout(Duration::from_secs(4), answers.next(&stream)).await;
        let answer: pb::Heard = answer.expect("in time").expect("read").expect("an answer");
        assert_eq!((answer.sent_at, answer.refusal), (0, None));
    }
    serving.abort();
}
