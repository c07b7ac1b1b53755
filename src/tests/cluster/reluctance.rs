//! The rules of `--avoid-leading`, step by step. `simulation::reluctance` has the long and the random runs.

use super::known_bugs::{pass, put, write};
use super::process::ELECTION_TICKS;
use super::script::Script;
use crate::base::ids::MemberId;
use crate::pipeline::consensus::{Message, MessageType};

const ALL: [u64; 3] = [1, 2, 3];

/// Member 1 leads.
fn cluster(reluctant: &[u64]) -> Script {
    let mut script = Script::new(3);
    reluctant.iter().for_each(|id| script.process(*id).node().avoid_leading());
    script.lead(1);
    script
}

/// Lets these election timeouts pass. Returns the leader.
fn leader_after(script: &mut Script, timeouts: usize, passes: impl FnMut(&Message) -> bool) -> u64 {
    pass(script, &ALL, timeouts * ELECTION_TICKS, passes);
    ALL.into_iter().find(|id| script.process(*id).is_leader()).expect("a member leads")
}

fn move_leader(script: &mut Script, from: u64, to: u64) {
    script.process(from).handle.transfer_leadership(Some(MemberId(to)));
    script.settle(|_| true);
    assert!(script.process(to).is_leader());
}

fn is_no_transfer(message: &Message) -> bool {
    message.get_msg_type() != MessageType::MsgTimeoutNow
}

#[test]
fn a_successor_must_be_ready_ten_times_in_a_row_in_one_term() {
    let script = &mut cluster(&[1, 2]);
    assert_eq!(leader_after(script, 9, |_| true), 1);
    assert_eq!(leader_after(script, 2, |message| message.from != 3), 1);
    assert_eq!(leader_after(script, 8, |_| true), 1);
    // Between two checks, so that the next one already has a report of the new term.
    pass(script, &ALL, ELECTION_TICKS / 2, |_| true);
    move_leader(script, 1, 2);
    move_leader(script, 2, 1);
    assert_eq!(leader_after(script, 9, |_| true), 1);
    assert_eq!(leader_after(script, 2, |_| true), 3);
}

#[test]
fn two_successors_do_not_add_up_their_checks() {
    let script = &mut cluster(&[1]);
    for silent in [2, 3, 2, 3] {
        assert_eq!(leader_after(script, 6, |message| message.from != silent), 1);
    }
    assert_eq!(leader_after(script, 5, |_| true), 2);
}

#[test]
fn a_slow_member_a_lagging_one_and_a_learner_are_no_successors() {
    let script = &mut cluster(&[1, 2]);
    for _ in 0..4 {
        script.process(3).handle.progress().store_thread.begin_piece();
        assert_eq!(leader_after(script, 3, |_| true), 1);
    }

    let script = &mut cluster(&[1, 2]);
    let starves = |message: &Message| message.to != 3 || message.get_msg_type() != MessageType::MsgAppend;
    for _ in 0..101 {
        let _answer = script.process(1).propose(&put().into());
        script.settle(starves);
    }
    assert_eq!(leader_after(script, 12, starves), 1);
    // An attempt would have begun the pause.
    assert_eq!(leader_after(script, 11, |_| true), 3);

    let script = &mut Script::with_learners(1, 2);
    script.process(1).node().avoid_leading();
    script.lead(1);
    assert_eq!(leader_after(script, 12, |_| true), 1);
    assert_eq!(script.process(1).node().preferred_successors(), []);
}

#[test]
fn a_failed_attempt_begins_a_pause_that_outlasts_the_term_and_holds_back_no_unfit_leader() {
    let script = &mut cluster(&[1, 2]);
    assert_eq!(leader_after(script, 13, is_no_transfer), 1);
    write(script, 1, put());
    script.process(1).handle.progress().set_disk_full(true);
    assert_eq!(leader_after(script, 1, |_| true), 3);
    script.process(1).handle.progress().set_disk_full(false);
    move_leader(script, 3, 1);
    assert_eq!(leader_after(script, 595, |_| true), 1);
    assert_eq!(leader_after(script, 3, |_| true), 3);
}

/// Raft would give up the first transfer, and `move-leader` would wait for ever.
#[test]
fn a_reluctant_leader_does_not_replace_a_running_transfer() {
    let script = &mut cluster(&[1, 2]);
    pass(script, &ALL, 10 * ELECTION_TICKS - 3, |_| true);
    script.process(1).handle.transfer_leadership(Some(MemberId(2)));
    pass(script, &ALL, 6, is_no_transfer);
    assert_eq!(leader_after(script, 1, |_| true), 2);
    assert_eq!(leader_after(script, 11, |_| true), 3);
}

#[test]
fn a_stopping_leader_chooses_by_fitness_and_then_by_reluctance() {
    for (far, near) in [(2, 3), (3, 2)] {
        // The members with a full disk, the ticks for which the near one is silent, and the successor.
        let cases: [(&[u64], _, _); 6] = [
            (&[], 0, near),
            (&[], 3, near),
            (&[], 4, far),
            (&[near], 0, far),
            (&[near, far], 0, near),
            (&[far], 4, near),
        ];
        for (full, silent_ticks, successor) in cases {
            let script = &mut cluster(&[far]);
            full.iter().for_each(|id| script.process(*id).handle.progress().set_disk_full(true));
            pass(script, &ALL, 5, |_| true);
            pass(script, &ALL, silent_ticks, |message| message.from != near);
            let chosen = script.process(1).node().best_successor();
            assert_eq!(chosen, Some(MemberId(successor)), "full: {full:?}, silent: {silent_ticks}");
        }
    }
}

#[test]
fn an_unfit_leader_hands_over_to_a_reluctant_member() {
    let script = &mut cluster(&[2, 3]);
    script.process(1).handle.progress().set_disk_full(true);
    let successor = leader_after(script, 1, |_| true);
    assert_ne!(successor, 1);
    assert_eq!(leader_after(script, 30, |_| true), successor);
}

#[test]
fn a_reluctant_member_with_the_last_entry_is_elected_without_delay() {
    for (ahead, behind, links_break) in [(2, 3, true), (3, 2, true), (2, 3, false), (3, 2, false)] {
        let ticks_until_write = |reluctant: &[u64]| {
            let script = &mut cluster(reluctant);
            let mut last = script.process(1).propose(&put().into());
            script.settle(|message| message.to != behind);
            assert!(matches!(last.try_recv(), Ok(Ok(_))));
            script.crash(1);
            if links_break {
                [2, 3].into_iter().for_each(|id| script.process(id).handle.unreachable(MemberId(1)));
            }
            let ticks = (1..=4 * ELECTION_TICKS).find(|_| {
                pass(script, &[2, 3], 1, |_| true);
                script.process(ahead).is_leader()
            });
            write(script, behind, put());
            ticks.expect("the member with the last entry is elected")
        };
        assert_eq!(ticks_until_write(&[ahead]), ticks_until_write(&[]));
    }
}
