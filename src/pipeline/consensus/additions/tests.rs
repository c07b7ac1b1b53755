//! The numbers here are those that released members send and expect.

use super::*;
use crate::pipeline::consensus::to_wire;

fn written(write: impl FnOnce(&mut Message)) -> Message {
    let mut message = Message::default();
    write(&mut message);
    message
}

#[test]
fn a_heartbeat_keeps_its_numbers() {
    use LeaderProgress::{Applied, Unreported, Waiting};
    for (progress, log_term) in [(Unreported, 0), (Waiting, 1), (Applied(LogIndex(77)), 77)] {
        for (others_suffice, reject_hint) in [(false, 0), (true, 1)] {
            let report = LeaderReport { progress, others_suffice };
            let heartbeat = Message { log_term, reject_hint, ..Message::default() };
            assert_eq!(written(|message| report.add_to(message)), heartbeat);
            assert_eq!(LeaderReport::of(&heartbeat), report);
        }
    }
    for (oldest, index) in [(None, 0), (Some(LogIndex(9)), 9)] {
        let needed = NeededLog { oldest, given_up: 0b101 };
        let heartbeat = Message { index, commit_term: 5, ..Message::default() };
        assert_eq!(written(|message| needed.add_to(message)), heartbeat);
        assert_eq!(NeededLog::of(&heartbeat), needed);
    }
}

#[test]
fn a_response_keeps_its_numbers() {
    let disks = DiskTimes { flush: Duration::from_millis(3), store_work: Duration::from_millis(40) };
    let fit = FollowerReport { fitness: Fitness::Fit, disks, is_reluctant: false };
    let response = Message { commit_term: 1, reject_hint: 3000, log_term: 40_000, ..Message::default() };
    assert_eq!(written(|message| fit.add_to(message)), response);
    assert_eq!(FollowerReport::of(&response), fit);
    let (reluctant, response) =
        (FollowerReport { is_reluctant: true, ..fit }, Message { index: 1, ..response });
    assert_eq!(written(|message| reluctant.add_to(message)), response);
    assert_eq!(FollowerReport::of(&response), reluctant);
    let others = [(Fitness::Unknown, 0), (Fitness::Slow, 2), (Fitness::Unfit, 3), (Fitness::UnfitAndFull, 4)];
    for (fitness, commit_term) in others {
        let response = Message { commit_term, ..Message::default() };
        assert_eq!(written(|message| FollowerReport { fitness, ..fit }.add_to(message)), response);
        assert_eq!(FollowerReport::of(&response).fitness, fitness);
    }
    let only_a_time = Message { reject_hint: 3000, ..Message::default() };
    assert_eq!(FollowerReport::of(&only_a_time).fitness, Fitness::Fit);
}

#[test]
fn a_refusal_keeps_its_bytes_and_never_reaches_etcd() {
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
