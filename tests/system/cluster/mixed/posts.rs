//! Tests of requests to etcd's peer endpoint `POST /raft` that the installed etcd does not send. A single Decklog
//! member accepts them after `decklog move back`.

use std::io::{self, Write};
use std::net::TcpStream;

use ::decklog::internal::wire::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use prost::encoding::encode_varint;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::decklog;
use crate::support::http_client;
use crate::support::server::{Server, decklog_program};
use crate::support::until::until;

/// A protobuf-encoded raft append from member 7, without entries.
const APPEND: &[u8] = &[8, 3, 24, 7];
/// An additional field for `APPEND`: an entry of type 2 (`EntryConfChangeV2`).
const JOINT_ENTRY: &[u8] = &[58, 2, 8, 2];

struct MixedMember {
    server: Server,
    cluster: String,
}

impl MixedMember {
    async fn start() -> Self {
        Self::start_with("--to=3.5", &[]).await
    }

    async fn start_with(version: &str, flags: &[&str]) -> Self {
        let server = Server::start(decklog_program(), flags).await;
        let back = decklog(&["move", "back", version, "--endpoints", &server.launch.client_url()]).await;
        assert!(back.0, "{}", back.1);
        let probed = http_client::get(server.launch.peer_port, "/raft/probing");
        Self {
            cluster: probed.header("x-etcd-cluster-id").expect("the id of the cluster").to_owned(),
            server,
        }
    }

    /// Sends the headers of a `POST /raft` request whose body has `length` bytes.
    fn start_post(&self, length: usize) -> TcpStream {
        let mut stream = http_client::connect(self.server.launch.peer_port);
        let head = format!(
            "POST /raft HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\nX-Etcd-Cluster-ID: {}\r\n\
             X-Server-From: 7\r\nContent-Length: {length}\r\n\r\n",
            self.cluster
        );
        stream.write_all(head.as_bytes()).expect("the head is sent");
        stream
    }

    /// Posts `body` to `/raft`, and returns the response's status code.
    fn post(&self, body: &[u8]) -> io::Result<u16> {
        let mut stream = self.start_post(body.len());
        stream.write_all(body)?;
        Ok(http_client::read(&mut stream)?.status)
    }

    /// Forwards a proposal to the member, as an etcd follower does. `kind` is 0 for a normal entry, and 1 for a
    /// membership change.
    async fn propose(&self, kind: u8, data: &[u8]) {
        let (header, _) = self.members().await;
        let mut message = vec![8, 2, 24, 7, 16];
        encode_varint(header.member_id, &mut message);
        message.extend(field(7, &[&[8, kind], &field(4, data)[..]].concat()));
        // The member may exit before it responds.
        drop(self.post(&message));
    }

    async fn propose_learner(&self, id: u8) {
        let learner = format!(r#"{{"id":{id},"peerURLs":["unix://nowhere:{id}"],"isLearner":true}}"#);
        self.propose(1, &[&[16, 3, 24, id], &field(4, learner.as_bytes())[..]].concat()).await;
    }

    async fn propose_attributes(&self, id: u8) {
        self.propose(0, &field(1301, &[&[8, id], &field(2, &field(1, b"name"))[..]].concat())).await;
    }

    async fn members(&self) -> (pb::ResponseHeader, Vec<pb::Member>) {
        let mut client = ClusterClient::new(self.server.channel.clone());
        let list = client.member_list(pb::MemberListRequest::default()).await.expect("listed").into_inner();
        (list.header.expect("a header"), list.members)
    }
}

/// Encodes a protobuf field of type `bytes`.
fn field(number: u32, bytes: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &bytes.to_vec(), &mut encoded);
    encoded
}

/// Proposes the entries that etcd 3.6 with `--max-learners=2` would write.
#[tokio::test]
async fn a_second_etcd_learner_stops_the_member_but_rescue_works() {
    for (limit, cause) in [(1, "the unknown member 9"), (2, "it adds a second learner")] {
        let mut member = MixedMember::start_with("--to=3.6", &[&format!("--max-learners={limit}")]).await;
        member.propose_learner(8).await;
        member.propose_attributes(8).await;
        until("the first learner has its name", async || {
            member.members().await.1.iter().any(|it| it.name == "name")
        })
        .await;
        member.propose_learner(9).await;
        if limit == 1 {
            assert!(member.server.wait_for_log("too many learner members").await);
            member.propose_attributes(9).await;
        }
        let (status, launch) = member.server.ended().await;
        let log = launch.log();
        let has_remedy = log.contains("replace this member") && !log.contains("check the disk");
        assert!(status.code() == Some(1) && log.contains(cause) && has_remedy, "{log}");
        let [data, saved] =
            ["data", "saved"].map(|name| launch.folder.path().join(name).display().to_string());
        let (is_whole, text) = decklog(&["rescue", &data, &saved]).await;
        assert!(is_whole, "{text}");
    }
}

#[tokio::test]
async fn an_entry_of_an_unknown_kind_is_reported() {
    let mut member = MixedMember::start().await;
    assert_eq!(member.post(&[APPEND, JOINT_ENTRY].concat()).expect("the member answers"), 204);
    assert!(member.server.wait_for_log("an entry has the unsupported type 2").await);
}

/// Prevents this bug: a peer that was converted to Decklog between two connection attempts was treated as etcd forever.
#[tokio::test]
async fn a_member_converted_while_dialled_is_recognized() {
    assert_conversion_is_recognized_by("GET /raft/stream/").await;
}

/// Prevents this bug: the log attributed Decklog's response to etcd if a posted message overtook the stream requests.
#[tokio::test]
async fn a_member_converted_before_a_post_is_recognized() {
    assert_conversion_is_recognized_by("POST /raft ").await;
}

/// Serves one connection to a member that is converted right after the version check. Requests run concurrently, so
/// only those that start with `first_request` reach Decklog. The others get no response.
async fn serve_during_conversion(
    socket: tokio::net::TcpStream,
    first_request: &str,
    decklog_port: u16,
) -> io::Result<()> {
    let mut line = String::new();
    let mut socket = BufReader::new(socket);
    socket.read_line(&mut line).await?;
    if line.starts_with(first_request) {
        let mut decklog = tokio::net::TcpStream::connect(("127.0.0.1", decklog_port)).await?;
        decklog.write_all(line.as_bytes()).await?;
        return tokio::io::copy_bidirectional(&mut socket, &mut decklog).await.map(drop);
    }
    if line.starts_with("GET /version ") || line.starts_with("GET /raft/probing ") {
        socket.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{\"etcdserver\":\"3.5.30\"}").await?;
        socket.shutdown().await?;
    }
    tokio::io::copy(&mut socket, &mut tokio::io::sink()).await.map(drop)
}

async fn assert_conversion_is_recognized_by(first_request: &'static str) {
    let mut member = MixedMember::start().await;
    let converted = MixedMember::start().await;
    let front = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", front.local_addr().expect("an address"));
    let replace = async {
        while let Ok((socket, _)) = front.accept().await {
            tokio::spawn(serve_during_conversion(socket, first_request, converted.server.launch.peer_port));
        }
    };
    let learner = pb::MemberAddRequest { peer_ur_ls: vec![url], is_learner: true };
    ClusterClient::new(member.server.channel.clone())
        .member_add(learner)
        .await
        .expect("the learner is added");
    tokio::select! {
        is_logged = member.server.wait_for_log("the member runs Decklog now") => assert!(is_logged),
        () = replace => panic!("the port is closed"),
    }
}

/// Each request alone fits within the memory limit for request bodies, but the three together exceed it.
#[tokio::test]
async fn unfinished_requests_share_one_limit() {
    const MEBIBYTES: usize = 260;
    let member = MixedMember::start().await;
    let chunk = vec![0; 1 << 20];
    let mut open: Vec<_> = (0..3).map(|_| member.start_post((MEBIBYTES + 1) << 20)).collect();
    for _ in 0..MEBIBYTES {
        open.retain_mut(|stream| stream.write_all(&chunk).is_ok());
    }
    assert!((1..3).contains(&open.len()), "{} requests were taken", open.len());
    assert_eq!(member.post(APPEND).expect("the member answers"), 204);
    drop(open);
    // Zeros are not a valid message. The resulting 400 shows that the member had the capacity to read the whole body.
    let large = vec![0; 32 << 20];
    until("the room is free again", async || member.post(&large).is_ok_and(|status| status == 400)).await;
}
