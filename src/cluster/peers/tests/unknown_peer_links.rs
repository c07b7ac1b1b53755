//! Tests the links to peers that connect but are not known members.

use super::*;

#[tokio::test]
async fn an_unknown_peers_link_ends_with_its_stream() {
    let rig = Rig::new();
    for newest_ends_first in [false, true] {
        let mut streams = vec![rig.link_back(UNKNOWN).expect("there is room")];
        assert_eq!(rig.is_unknown(UNKNOWN), Some(true));
        streams.push(rig.link_back(UNKNOWN).expect("there is room"));
        drop(streams.remove(usize::from(newest_ends_first)));
        assert_eq!(rig.is_unknown(UNKNOWN), Some(true), "another stream keeps the link");
        drop(streams);
        assert_eq!(rig.is_unknown(UNKNOWN), None);
    }
    // Connect more peers than the limit on links to non-members, one after another. Each dropped link frees its slot.
    for number in 0..100 {
        assert!(rig.link_back(MemberId(0x1000 + number)).is_some());
    }
    assert!(rig.link_back(MemberId(0)).is_none(), "no member has this id");
    assert!(rig.link_back(LOCAL).is_none(), "it is this member");
    assert!(rig.link_back(OTHER).is_none(), "it is a member");
}

#[tokio::test]
async fn an_unknown_peer_gets_a_new_link_as_member() {
    let mut rig = Rig::new();
    let guard = rig.link_back(UNKNOWN).expect("there is room");
    let message = Message { to: UNKNOWN.0, ..Message::default() };
    rig.outbound.send(message.clone());
    rig.outbound.send_buffered();
    rig.outbound.set_members(&membership(&[LOCAL, OTHER, UNKNOWN]));
    assert_eq!(rig.is_unknown(UNKNOWN), Some(false));
    drop(guard);
    assert_eq!(rig.is_unknown(UNKNOWN), Some(false), "the link of a member outlives the stream");
    rig.outbound.set_members(&membership(&[LOCAL, OTHER]));
    assert_eq!(rig.is_unknown(UNKNOWN), None);
}

/// Prevents this bug: the cached send queue of an unknown peer was still used after its link had been removed.
#[tokio::test]
async fn a_returning_unknown_peer_uses_its_new_link() {
    let mut rig = Rig::new();
    let guard = rig.link_back(UNKNOWN).expect("there is room");
    rig.outbound.set_members(&membership(&[LOCAL, OTHER]));
    drop(guard);
    let _guard = rig.link_back(UNKNOWN).expect("there is room");
    rig.outbound.send(Message { to: UNKNOWN.0, ..Message::default() });
    rig.outbound.send_buffered();
    assert!(!rig.has_metrics(UNKNOWN), "nothing was lost");
}

/// The link to an unknown peer lasts as long as the peer's stream. A peer whose machine has failed never closes the
/// stream, so it must time out.
#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_disconnected() {
    let rig = Rig::new();
    let (stream, serving) = served_connection(&rig).await;
    frames::write(&stream, &hello(CLUSTER, UNKNOWN, LOCAL)).await.expect("written");
    let error = serving.await.expect("it does not panic").expect_err("the peer is silent");
    assert_eq!(error.kind(), std::io::ErrorKind::TimedOut);
    assert_eq!(rig.is_unknown(UNKNOWN), None);
}
