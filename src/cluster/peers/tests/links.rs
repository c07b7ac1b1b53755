//! Tests how links connect, and when they time out.

use tokio::io::AsyncReadExt;

use super::*;
use crate::net::Socket;

/// Prevents this bug: links took up to a second to reconnect to a member that had just returned. A leader that failed
/// during that time was not replaced until the other members' election timeout expired.
#[tokio::test(start_paused = true)]
async fn a_returning_member_is_reconnected_at_once() {
    let mut rig = Rig::new();
    // The paused clock does not advance while a blocking task runs, so no back-off expires by itself.
    let (end, blocked) = tokio::sync::oneshot::channel::<()>();
    let blocking = tokio::task::spawn_blocking(|| blocked.blocking_recv());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("a bound socket has an address"));
    let other = Member { id: OTHER.0, peer_ur_ls: vec![url], ..Member::default() };
    rig.outbound.set_members(&Membership::new(vec![other]));
    drop(listener.accept().await.expect("it connects"));
    let start = std::time::Instant::now();
    let again = loop {
        rig.service.peers.reconnect_now(OTHER);
        tokio::select! {
            biased;
            again = listener.accept() => break again,
            () = tokio::task::yield_now() => {}
        }
        assert!(start.elapsed() < Duration::from_secs(60), "the member does not reconnect");
    };
    again.expect("it connects");
    drop(end);
    assert!(blocking.await.expect("no panic").is_err());
}

/// Writes to a connection whose peer has vanished succeed for a long time, so the link must detect the failure from
/// pings without a response.
#[tokio::test(start_paused = true)]
async fn a_silent_member_is_disconnected() {
    let mut rig = Rig::new();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("a bound socket has an address"));
    let other = Member { id: OTHER.0, peer_ur_ls: vec![url], ..Member::default() };
    rig.outbound.set_members(&Membership::new(vec![other]));
    let (mut stream, _) = listener.accept().await.expect("it connects");
    let mut preface = [0; PREFACE.len()];
    stream.read_exact(&mut preface).await.expect("read");
    assert_eq!(&preface, PREFACE);
    let stream = SharedStream::from(crate::net::Stream::Plain(Socket::Tcp(stream)));
    let mut frames = FrameReader::new(1 << 20);
    let hello: pb::Hello = frames.next(&stream).await.expect("read").expect("a hello");
    assert_eq!((hello.from, hello.to), (LOCAL.0, OTHER.0));
    frames::write(&stream, &pb::Heard { release: RELEASE, ..pb::Heard::default() }).await.expect("written");
    let mut pings = 0;
    while let Some(batch) = frames.next::<pb::MessageBatch>(&stream).await.expect("read") {
        pings += u32::from(batch.sent_at > 0);
    }
    assert!((5..8).contains(&pings), "asked {pings} times");
}

/// Prevents this bug: a handshake without a response timed out only after five seconds, however short the network fault
/// was.
#[tokio::test(start_paused = true)]
async fn a_timed_out_handshake_is_retried_soon() {
    let mut rig = Rig::new();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("a bound socket has an address"));
    let start = tokio::time::Instant::now();
    let other = Member { id: OTHER.0, peer_ur_ls: vec![url], ..Member::default() };
    rig.outbound.set_members(&Membership::new(vec![other]));
    let mut ignored = Vec::new();
    for _ in 0..4 {
        ignored.push(listener.accept().await.expect("it connects"));
    }
    assert!(start.elapsed() < Duration::from_secs(2), "after {:?}", start.elapsed());
}
