//! Three loops whose clock is turned by hand, some of them with a full disk.

use parking_lot::Mutex;

use super::*;
use crate::pipeline::consensus::{DiskFault, from_wire, to_wire};
use crate::state::command::Outcome;

#[derive(Clone, Default)]
struct Wire(Arc<Mutex<Vec<Message>>>);

impl Network for Wire {
    fn send(&mut self, message: Message) {
        self.0.lock().push(from_wire(to_wire(message)).expect("a peer accepts it"));
    }
}

impl Transport for Wire {
    fn set_members(&mut self, _members: &Membership) {}

    fn stopped_leading(&mut self) {}
}

struct Three {
    loops: Vec<(Loop, LoopParts)>,
    wire: Wire,
    now: Instant,
    /// The id of a member whose messages are lost.
    cut_off: u64,
    /// Whether the `apply` of member 1 waits.
    apply_waits: bool,
}

impl Three {
    /// Member 1 leads.
    fn new() -> Self {
        let members = Membership::new((1..=3).map(|id| pb::Member { id, ..pb::Member::default() }).collect());
        let (wire, options) = (Wire::default(), WalOptions { segment_bytes: 4096 });
        let open = |id| loop_with_id(MemberId(id), Arc::default(), options, &members, &Metrics::new(false));
        let mut loops: Vec<_> = (1..=3).map(open).collect();
        loops.iter_mut().for_each(|(one, _)| one.transport = Box::new(wire.clone()));
        let mut three = Self { loops, wire, now: Instant::now(), cut_off: 0, apply_waits: false };
        three.member(1).node.reachable(MemberId(2));
        assert_eq!(three.leaders_during(5), [1]);
        three
    }

    fn member(&mut self, id: u64) -> &mut Loop {
        &mut self.loops[id as usize - 1].0
    }

    fn deliver(&mut self) {
        loop {
            if self.apply_waits {
                self.member(1).step_until_idle().expect("stepped");
            }
            self.loops.iter_mut().skip(self.apply_waits.into()).for_each(|(one, _)| apply_all(one));
            let mut messages = std::mem::take(&mut *self.wire.0.lock());
            messages.retain(|message| ![message.from, message.to].contains(&self.cut_off));
            if messages.is_empty() {
                return;
            }
            for message in messages {
                self.member(message.to).take_messages(vec![message]).expect("handled");
            }
        }
    }

    /// The leaders that member 2 knows during these ticks.
    fn leaders_during(&mut self, ticks: usize) -> Vec<u64> {
        let mut leaders = Vec::new();
        for _ in 0..ticks {
            self.now += Duration::from_millis(100);
            self.loops.iter_mut().for_each(|(one, _)| one.tick(self.now).expect("the disk works"));
            self.deliver();
            leaders.extend(Some(self.member(2).node.leader().0).filter(|leader| *leader != 0));
        }
        leaders.dedup();
        leaders
    }

    /// The members that are sick when the present state has lasted for a while.
    fn sick_members(&mut self) -> Vec<u64> {
        self.leaders_during(60);
        (1..=3).filter(|id| self.member(*id).progress.health.is_sick()).collect()
    }

    fn fill(&mut self, ids: &[u64]) {
        ids.iter().for_each(|id| self.member(*id).progress.set_disk_full(true));
    }

    /// Proposes through member 2. Returns the error, if there is one at once.
    fn propose(&mut self) -> Option<ConsensusError> {
        let mut answer = self.submit();
        self.deliver();
        answer.try_recv().ok()?.err()
    }

    fn submit(&mut self) -> oneshot::Receiver<Result<Outcome, ConsensusError>> {
        let (reply, answer) = oneshot::channel();
        let command = Command::from(Kind::Put(pb::PutRequest::default())).encode_to_vec().into();
        let proposal =
            Proposal { command, allowed_when_full: false, reply, reply_queue: ReplyQueue::current() };
        self.member(2).node.propose([proposal]);
        answer
    }
}

#[test]
fn a_full_leader_hands_over_at_its_next_tick() {
    let mut three = Three::new();
    three.fill(&[1]);
    assert_eq!(three.propose(), Some(ConsensusError::TooManyRequests), "the caller tries again");
    assert_eq!(three.leaders_during(300), [2]);
    assert_eq!(three.propose(), None);
}

#[test]
fn leadership_does_not_circle_among_full_members() {
    let mut three = Three::new();
    three.fill(&[2, 3]);
    assert_eq!(three.leaders_during(1), [1]);
    assert_eq!(three.propose(), Some(ConsensusError::NoSpace));
    three.fill(&[1]);
    assert_eq!(three.leaders_during(1000), [1]);
    assert_eq!(three.propose(), Some(ConsensusError::NoSpace));
    three.member(3).progress.set_disk_full(false);
    assert_eq!(three.leaders_during(1000), [1, 3]);
}

#[test]
fn an_unfit_member_is_elected_last() {
    for (full, elected) in [(&[2][..], &[3][..]), (&[3], &[2]), (&[2, 3], &[2, 3])] {
        let mut three = Three::new();
        three.fill(full);
        three.cut_off = 1;
        three.member(full[0]).node.unreachable(MemberId(1));
        let leaders = three.leaders_during(300);
        assert!(matches!(leaders[..], [1, next] if elected.contains(&next)), "{full:?}: {leaders:?}");
    }
}

#[test]
fn a_proposal_during_a_transfer_is_refused() {
    let mut three = Three::new();
    three.cut_off = 3;
    three.member(1).node.transfer_leadership(MemberId(3));
    assert_eq!(three.propose(), Some(ConsensusError::TooManyRequests));
}

#[test]
fn a_proposal_that_a_full_queue_drops_is_refused() {
    let at_sender: fn(&Three, Vec<Message>) =
        |three, messages| three.loops[1].1.handle.not_sent(messages.into_iter().map(to_wire).collect());
    let at_receiver: fn(&Three, Vec<Message>) = |three, messages| {
        three.loops[0].1.handle.receive(Vec::new(), 1 << 30);
        three.loops[0].1.handle.receive(messages, 1);
    };
    for drop_messages in [at_sender, at_receiver] {
        let mut three = Three::new();
        let mut answer = three.submit();
        apply_all(three.member(2));
        let messages = std::mem::take(&mut *three.wire.0.lock());
        drop_messages(&three, messages);
        assert_eq!(three.leaders_during(1), [1]);
        assert_eq!(answer.try_recv(), Ok(Err(ConsensusError::TooManyRequests)));
    }
}

#[test]
fn a_full_member_is_sick_only_beside_a_healthy_majority() {
    let mut three = Three::new();
    for (full, sick) in [(&[][..], &[][..]), (&[1], &[1]), (&[1, 3], &[]), (&[1, 2, 3], &[])] {
        three.fill(full);
        assert_eq!(three.sick_members(), sick, "{full:?} are full");
    }
    for cut_off in [2, 3] {
        let mut three = Three::new();
        three.fill(&[2]);
        assert_eq!(three.sick_members(), [2]);
        three.cut_off = cut_off;
        assert!(three.sick_members().is_empty(), "{cut_off} is cut off");
    }
}

#[test]
fn a_silent_member_counts_as_having_space_only_for_a_new_leader() {
    let mut three = Three::new();
    three.fill(&[3]);
    three.member(1).node.transfer_leadership(MemberId(2));
    three.deliver();
    three.cut_off = 1;
    assert_eq!(three.leaders_during(3), [2]);
    assert_eq!(three.member(2).error_for_writes(), None);
    assert_eq!(three.leaders_during(30), [2]);
    assert_eq!(three.member(2).error_for_writes(), Some(ConsensusError::NoSpace));
}

#[test]
fn writes_wait_for_a_lagging_follower_only_if_it_can_catch_up() {
    for (hangs, error) in [(false, ConsensusError::TooManyRequests), (true, ConsensusError::NoSpace)] {
        let mut three = Three::new();
        three.fill(&[3]);
        if hangs {
            three.member(2).progress.store_thread.begin_piece();
        }
        three.leaders_during(60);
        assert_eq!(three.member(1).error_for_writes(), None);
        three.cut_off = 2;
        let put = pb::PutRequest { value: vec![7; 1100].into(), ..pb::PutRequest::default() };
        three.member(1).node.propose([proposal_of(Kind::Put(put))]);
        three.deliver();
        assert_eq!(three.member(1).error_for_writes(), Some(error));
    }
}

#[test]
fn writes_that_waited_for_a_transfer_fail_if_a_disk_has_filled() {
    let mut three = Three::new();
    three.fill(&[3]);
    three.leaders_during(3);
    three.cut_off = 3;
    three.member(1).node.transfer_leadership(MemberId(3));
    let (reply, mut answer) = oneshot::channel();
    three.member(1).node.propose([Proposal { reply, ..proposal_of(Kind::Put(pb::PutRequest::default())) }]);
    three.fill(&[2]);
    assert_eq!(three.leaders_during(15), [1]);
    assert_eq!(answer.try_recv(), Ok(Err(ConsensusError::NoSpace)));
}

/// The leader's store always works. In each 20 ticks, its `apply` waits for some, and the others' stores work for some.
#[test]
fn a_leader_hands_over_for_a_slow_store_but_not_for_a_high_load() {
    for (waits, others_work, hands_over) in [(19, 2, true), (19, 20, false), (19, 7, false), (8, 0, false)] {
        let mut three = Three::new();
        let handover = (0..600).find(|tick| {
            three.apply_waits = tick % 20 < waits;
            for id in 1..=3 {
                let store = &three.member(id).progress.store_thread;
                if id == 1 || tick % 20 < others_work { store.begin_piece() } else { store.rest() }
            }
            three.propose();
            three.leaders_during(1) != [1]
        });
        assert_eq!(
            handover.map(|tick| (100..200).contains(&tick)),
            hands_over.then_some(true),
            "{handover:?}"
        );
        assert_eq!(three.member(1).progress.disk_fault(), hands_over.then_some(DiskFault::StoreSlow));
    }
}
