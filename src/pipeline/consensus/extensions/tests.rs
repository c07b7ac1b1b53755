//! Pins the encoding of the raft message extensions to the values that released versions send and expect.

use super::*;
use crate::pipeline::consensus::to_wire;

fn encoded(write: impl FnOnce(&mut Message)) -> Message {
    let mut message = Message::default();
    write(&mut message);
    message
}

#[test]
fn heartbeat_encoding_is_stable() {
    use LeaderProgress::{Applied, Blocked, Unreported};
    for (progress, log_term) in [(Unreported, 0), (Blocked, 1), (Applied(LogIndex(77)), 77)] {
        for (peers_have_quorum, reject_hint) in [(false, 0), (true, 1)] {
            let report = LeaderReport { progress, peers_have_quorum };
            let heartbeat = Message { log_term, reject_hint, ..Message::default() };
            assert_eq!(encoded(|message| report.add_to(message)), heartbeat);
            assert_eq!(LeaderReport::of(&heartbeat), report);
        }
    }
    for (oldest, index) in [(None, 0), (Some(LogIndex(9)), 9)] {
        let needed = RetentionHint { oldest, needs_snapshot: 0b101 };
        let heartbeat = Message { index, commit_term: 5, ..Message::default() };
        assert_eq!(encoded(|message| needed.add_to(message)), heartbeat);
        assert_eq!(RetentionHint::of(&heartbeat), needed);
    }
}

#[test]
fn heartbeat_response_encoding_is_stable() {
    let disks = DiskLatencies { flush: Duration::from_millis(3), store_busy: Duration::from_millis(40) };
    let good = FollowerReport { disk_health: DiskHealth::Good, disks, avoids_leading: false };
    let response = Message { commit_term: 1, reject_hint: 3000, log_term: 40_000, ..Message::default() };
    assert_eq!(encoded(|message| good.add_to(message)), response);
    assert_eq!(FollowerReport::of(&response), good);
    let (avoiding, response) =
        (FollowerReport { avoids_leading: true, ..good }, Message { index: 1, ..response });
    assert_eq!(encoded(|message| avoiding.add_to(message)), response);
    assert_eq!(FollowerReport::of(&response), avoiding);
    let others = [
        (DiskHealth::Unknown, 0),
        (DiskHealth::Slow, 2),
        (DiskHealth::Degraded, 3),
        (DiskHealth::DegradedAndFull, 4),
    ];
    for (disk_health, commit_term) in others {
        let response = Message { commit_term, ..Message::default() };
        assert_eq!(encoded(|message| FollowerReport { disk_health, ..good }.add_to(message)), response);
        assert_eq!(FollowerReport::of(&response).disk_health, disk_health);
    }
    let only_latency = Message { reject_hint: 3000, ..Message::default() };
    assert_eq!(FollowerReport::of(&only_latency).disk_health, DiskHealth::Good);
}

#[test]
fn refusal_encoding_is_stable_and_never_reaches_etcd() {
    for (cause, byte) in [(RefusalCause::TryAgain, 0), (RefusalCause::NoSpace, 1)] {
        let refusal = Refusal { cause, sequence: 0x0102 };
        let mut message = refusal.to_message();
        assert_eq!(message.context[..], [byte, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(Refusal::of(&message), Some(refusal));
        assert!(!adapt_for_etcd(&mut to_wire(message.clone())));
        message.reject = false;
        assert_eq!(Refusal::of(&message), None);
        assert!(adapt_for_etcd(&mut to_wire(message)));
    }
}

#[test]
fn etcd_gets_neither_checksums_nor_the_terms_of_readers() {
    let checksum = EntryChecksum::from_bytes(&[7; 16]).expect("a checksum has 16 bytes");
    let (mut probe, mut read) = (Message::default(), Message::default());
    (probe.msg_type, read.msg_type) = (MessageType::MsgAppend, MessageType::MsgReadIndex);
    let plain = [probe.clone(), read.clone()].map(to_wire);
    checksum.add_to(&mut probe);
    ReaderTerm(Term(4)).add_to(&mut read);
    assert_eq!((&probe.context[..], read.log_term), (&[7; 16][..], 4));
    assert_eq!((EntryChecksum::in_probe(&probe), ReaderTerm::of(&read).0), (Some(checksum), Term(4)));
    let mut sent = [probe, read].map(to_wire);
    assert!(sent.iter_mut().all(adapt_for_etcd));
    assert_eq!(sent, plain);
}
