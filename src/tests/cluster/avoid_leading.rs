//! Step-by-step tests of the `--avoid-leading` rules. `simulation::avoid_leading` has the long and the randomized runs.

use super::known_bugs::{put, run_ticks, write};
use super::process::ELECTION_TICKS;
use super::script::Script;
use crate::base::ids::MemberId;
use crate::pipeline::consensus::{Message, MessageType};

const ALL: [u64; 3] = [1, 2, 3];

/// Returns a cluster of three voters with member 1 as the leader. The listed members have `--avoid-leading`.
fn cluster(avoids_leading: &[u64]) -> Script {
    let mut script = Script::new(3);
    avoids_leading.iter().for_each(|id| script.process(*id).node().avoid_leading());
    script.elect(1);
    script
}

/// Runs the cluster for `timeouts` election timeouts, delivering only the messages that `filter` accepts. Returns the
/// ID of the leader afterwards.
fn leader_after(script: &mut Script, timeouts: usize, filter: impl FnMut(&Message) -> bool) -> u64 {
    run_ticks(script, &ALL, timeouts * ELECTION_TICKS, filter);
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
fn a_successor_must_pass_ten_consecutive_checks_in_one_term() {
    let script = &mut cluster(&[1, 2]);
    assert_eq!(leader_after(script, 9, |_| true), 1);
    assert_eq!(leader_after(script, 2, |message| message.from != 3), 1);
    assert_eq!(leader_after(script, 8, |_| true), 1);
    // Change the term midway between two of the leader's checks for a ready successor, so that the next check already
    // sees a follower's report from the new term.
    run_ticks(script, &ALL, ELECTION_TICKS / 2, |_| true);
    move_leader(script, 1, 2);
    move_leader(script, 2, 1);
    assert_eq!(leader_after(script, 9, |_| true), 1);
    assert_eq!(leader_after(script, 2, |_| true), 3);
}

#[test]
fn readiness_checks_are_counted_per_successor() {
    let script = &mut cluster(&[1]);
    for silent in [2, 3, 2, 3] {
        assert_eq!(leader_after(script, 6, |message| message.from != silent), 1);
    }
    assert_eq!(leader_after(script, 5, |_| true), 2);
}

#[test]
fn slow_members_lagging_members_and_learners_are_not_successors() {
    let script = &mut cluster(&[1, 2]);
    for _ in 0..4 {
        script.process(3).handle.progress().store_thread.start_task();
        assert_eq!(leader_after(script, 3, |_| true), 1);
    }

    let script = &mut cluster(&[1, 2]);
    let no_appends_to_3 =
        |message: &Message| message.to != 3 || message.get_msg_type() != MessageType::MsgAppend;
    for _ in 0..101 {
        let _response = script.process(1).propose(&put().into());
        script.settle(no_appends_to_3);
    }
    assert_eq!(leader_after(script, 12, no_appends_to_3), 1);
    // Member 3 catches up and takes over. If the leader had attempted a transfer while member 3 lagged, the cooldown
    // after that attempt would prevent this.
    assert_eq!(leader_after(script, 11, |_| true), 3);

    let script = &mut Script::with_learners(1, 2);
    script.process(1).node().avoid_leading();
    script.elect(1);
    assert_eq!(leader_after(script, 12, |_| true), 1);
    assert_eq!(script.process(1).node().preferred_successors(), []);
}

#[test]
fn cooldown_after_a_failed_transfer_outlasts_the_term_but_exempts_a_degraded_leader() {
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

/// If `--avoid-leading` started a second leadership transfer, raft would abort the first one, and `move-leader` would
/// wait forever.
#[test]
fn avoid_leading_does_not_override_a_transfer_in_progress() {
    let script = &mut cluster(&[1, 2]);
    run_ticks(script, &ALL, 10 * ELECTION_TICKS - 3, |_| true);
    script.process(1).handle.transfer_leadership(Some(MemberId(2)));
    run_ticks(script, &ALL, 6, is_no_transfer);
    assert_eq!(leader_after(script, 1, |_| true), 2);
    assert_eq!(leader_after(script, 11, |_| true), 3);
}

#[test]
fn a_stopping_leader_ranks_successors_by_disk_health_then_by_the_flag() {
    for (flagged, preferred) in [(2, 3), (3, 2)] {
        // Each case lists the members with a full disk, the number of ticks for which the member without
        // `--avoid-leading` is silent, and the expected successor.
        let cases: [(&[u64], _, _); 6] = [
            (&[], 0, preferred),
            (&[], 3, preferred),
            (&[], 4, flagged),
            (&[preferred], 0, flagged),
            (&[preferred, flagged], 0, preferred),
            (&[flagged], 4, preferred),
        ];
        for (full, silent_ticks, successor) in cases {
            let script = &mut cluster(&[flagged]);
            full.iter().for_each(|id| script.process(*id).handle.progress().set_disk_full(true));
            run_ticks(script, &ALL, 5, |_| true);
            run_ticks(script, &ALL, silent_ticks, |message| message.from != preferred);
            let chosen = script.process(1).node().best_successor();
            assert_eq!(chosen, Some(MemberId(successor)), "full: {full:?}, silent: {silent_ticks}");
        }
    }
}

#[test]
fn a_degraded_leader_transfers_to_a_member_that_avoids_leading() {
    let script = &mut cluster(&[2, 3]);
    script.process(1).handle.progress().set_disk_full(true);
    let successor = leader_after(script, 1, |_| true);
    assert_ne!(successor, 1);
    assert_eq!(leader_after(script, 30, |_| true), successor);
}

#[test]
fn avoid_leading_does_not_delay_electing_the_member_with_the_last_entry() {
    for (ahead, behind, links_break) in [(2, 3, true), (3, 2, true), (2, 3, false), (3, 2, false)] {
        let ticks_until_write = |avoids_leading: &[u64]| {
            let script = &mut cluster(avoids_leading);
            let mut last = script.process(1).propose(&put().into());
            script.settle(|message| message.to != behind);
            assert!(matches!(last.try_recv(), Ok(Ok(_))));
            script.crash(1);
            if links_break {
                [2, 3].into_iter().for_each(|id| script.process(id).handle.unreachable(MemberId(1)));
            }
            let ticks = (1..=4 * ELECTION_TICKS).find(|_| {
                run_ticks(script, &[2, 3], 1, |_| true);
                script.process(ahead).is_leader()
            });
            write(script, behind, put());
            ticks.expect("the member with the last entry is elected")
        };
        assert_eq!(ticks_until_write(&[ahead]), ticks_until_write(&[]));
    }
}
