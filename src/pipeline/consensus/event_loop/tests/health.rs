//! Tests the health rules on a cluster of three loops with a manual clock, some of which have a full disk.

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

struct TestCluster {
    loops: Vec<(Loop, LoopParts)>,
    wire: Wire,
    now: Instant,
    /// The ID of a member whose incoming and outgoing messages are dropped, or 0.
    isolated: u64,
    /// Whether `apply` is blocked on member 1.
    apply_waits: bool,
}

impl TestCluster {
    /// Creates a cluster of three members, with member 1 as the leader.
    fn new() -> Self {
        let members = Membership::new((1..=3).map(|id| pb::Member { id, ..pb::Member::default() }).collect());
        let (wire, options) = (Wire::default(), WalOptions { segment_bytes: 4096 });
        let open = |id| loop_with_id(MemberId(id), Arc::default(), options, &members, &Metrics::new(false));
        let mut loops: Vec<_> = (1..=3).map(open).collect();
        loops.iter_mut().for_each(|(consensus, _)| consensus.transport = Box::new(wire.clone()));
        let mut cluster = Self { loops, wire, now: Instant::now(), isolated: 0, apply_waits: false };
        cluster.member(1).node.reachable(MemberId(2));
        assert_eq!(cluster.leaders_during(5), [1]);
        cluster
    }

    fn member(&mut self, id: u64) -> &mut Loop {
        &mut self.loops[id as usize - 1].0
    }

    fn deliver(&mut self) {
        loop {
            if self.apply_waits {
                self.member(1).step_until_idle().expect("stepped");
            }
            self.loops
                .iter_mut()
                .skip(self.apply_waits.into())
                .for_each(|(consensus, _)| apply_all(consensus));
            let mut messages = std::mem::take(&mut *self.wire.0.lock());
            messages.retain(|message| ![message.from, message.to].contains(&self.isolated));
            if messages.is_empty() {
                return;
            }
            for message in messages {
                self.member(message.to).handle_messages(vec![message]).expect("handled");
            }
        }
    }

    /// Runs `ticks` ticks, and returns the successive leaders that member 2 sees.
    fn leaders_during(&mut self, ticks: usize) -> Vec<u64> {
        let mut leaders = Vec::new();
        for _ in 0..ticks {
            self.now += Duration::from_millis(100);
            self.loops
                .iter_mut()
                .for_each(|(consensus, _)| consensus.tick(self.now).expect("the disk works"));
            self.deliver();
            leaders.extend(Some(self.member(2).node.leader().0).filter(|leader| *leader != 0));
        }
        leaders.dedup();
        leaders
    }

    /// Runs 60 ticks, and returns the members that are then unhealthy.
    fn unhealthy_members(&mut self) -> Vec<u64> {
        self.leaders_during(60);
        (1..=3).filter(|id| self.member(*id).progress.health.is_unhealthy()).collect()
    }

    fn fill_disks(&mut self, ids: &[u64]) {
        ids.iter().for_each(|id| self.member(*id).progress.set_disk_full(true));
    }

    /// Proposes a put through member 2. Returns the error if the proposal fails without a tick passing.
    fn propose(&mut self) -> Option<ConsensusError> {
        let mut receiver = self.submit();
        self.deliver();
        receiver.try_recv().ok()?.err()
    }

    fn submit(&mut self) -> oneshot::Receiver<Result<Outcome, ConsensusError>> {
        let (reply, receiver) = oneshot::channel();
        let command = Command::from(Kind::Put(pb::PutRequest::default())).encode_to_vec().into();
        let proposal =
            Proposal { command, allowed_when_full: false, reply, reply_queue: ReplyQueue::current() };
        self.member(2).node.propose([proposal]);
        receiver
    }
}

#[test]
fn a_full_leader_transfers_leadership_at_its_next_tick() {
    let mut cluster = TestCluster::new();
    cluster.fill_disks(&[1]);
    assert_eq!(cluster.propose(), Some(ConsensusError::TooManyRequests), "the caller tries again");
    assert_eq!(cluster.leaders_during(300), [2]);
    assert_eq!(cluster.propose(), None);
}

#[test]
fn leadership_does_not_rotate_among_full_members() {
    let mut cluster = TestCluster::new();
    cluster.fill_disks(&[2, 3]);
    assert_eq!(cluster.leaders_during(1), [1]);
    assert_eq!(cluster.propose(), Some(ConsensusError::NoSpace));
    cluster.fill_disks(&[1]);
    assert_eq!(cluster.leaders_during(1000), [1]);
    assert_eq!(cluster.propose(), Some(ConsensusError::NoSpace));
    cluster.member(3).progress.set_disk_full(false);
    assert_eq!(cluster.leaders_during(1000), [1, 3]);
}

#[test]
fn a_degraded_member_is_elected_last() {
    for (full, elected) in [(&[2][..], &[3][..]), (&[3], &[2]), (&[2, 3], &[2, 3])] {
        let mut cluster = TestCluster::new();
        cluster.fill_disks(full);
        cluster.isolated = 1;
        cluster.member(full[0]).node.unreachable(MemberId(1));
        let leaders = cluster.leaders_during(300);
        assert!(matches!(leaders[..], [1, next] if elected.contains(&next)), "{full:?}: {leaders:?}");
    }
}

#[test]
fn a_proposal_during_a_transfer_is_refused() {
    let mut cluster = TestCluster::new();
    cluster.isolated = 3;
    cluster.member(1).node.transfer_leadership(MemberId(3));
    assert_eq!(cluster.propose(), Some(ConsensusError::TooManyRequests));
}

#[test]
fn a_proposal_that_a_full_queue_drops_is_refused() {
    let at_sender: fn(&TestCluster, Vec<Message>) =
        |cluster, messages| cluster.loops[1].1.handle.not_sent(messages.into_iter().map(to_wire).collect());
    let at_receiver: fn(&TestCluster, Vec<Message>) = |cluster, messages| {
        cluster.loops[0].1.handle.receive(Vec::new(), 1 << 30);
        cluster.loops[0].1.handle.receive(messages, 1);
    };
    for drop_messages in [at_sender, at_receiver] {
        let mut cluster = TestCluster::new();
        let mut receiver = cluster.submit();
        apply_all(cluster.member(2));
        let messages = std::mem::take(&mut *cluster.wire.0.lock());
        drop_messages(&cluster, messages);
        assert_eq!(cluster.leaders_during(1), [1]);
        assert_eq!(receiver.try_recv(), Ok(Err(ConsensusError::TooManyRequests)));
    }
}

#[test]
fn a_full_member_is_unhealthy_only_if_a_healthy_majority_remains() {
    let mut cluster = TestCluster::new();
    for (full, unhealthy) in [(&[][..], &[][..]), (&[1], &[1]), (&[1, 3], &[]), (&[1, 2, 3], &[])] {
        cluster.fill_disks(full);
        assert_eq!(cluster.unhealthy_members(), unhealthy, "{full:?} are full");
    }
    for isolated in [2, 3] {
        let mut cluster = TestCluster::new();
        cluster.fill_disks(&[2]);
        assert_eq!(cluster.unhealthy_members(), [2]);
        cluster.isolated = isolated;
        assert!(cluster.unhealthy_members().is_empty(), "{isolated} is cut off");
    }
}

#[test]
fn a_silent_member_counts_as_having_space_only_for_a_new_leader() {
    let mut cluster = TestCluster::new();
    cluster.fill_disks(&[3]);
    cluster.member(1).node.transfer_leadership(MemberId(2));
    cluster.deliver();
    cluster.isolated = 1;
    assert_eq!(cluster.leaders_during(3), [2]);
    assert_eq!(cluster.member(2).error_for_writes(), None);
    assert_eq!(cluster.leaders_during(30), [2]);
    assert_eq!(cluster.member(2).error_for_writes(), Some(ConsensusError::NoSpace));
}

#[test]
fn writes_wait_for_a_lagging_follower_only_if_it_can_catch_up() {
    for (is_stalled, error) in [(false, ConsensusError::TooManyRequests), (true, ConsensusError::NoSpace)] {
        let mut cluster = TestCluster::new();
        cluster.fill_disks(&[3]);
        if is_stalled {
            cluster.member(2).progress.store_thread.start_task();
        }
        cluster.leaders_during(60);
        assert_eq!(cluster.member(1).error_for_writes(), None);
        cluster.isolated = 2;
        let put = pb::PutRequest { value: vec![7; 1100].into(), ..pb::PutRequest::default() };
        cluster.member(1).node.propose([proposal_of(Kind::Put(put))]);
        cluster.deliver();
        assert_eq!(cluster.member(1).error_for_writes(), Some(error));
    }
}

#[test]
fn writes_that_waited_for_a_transfer_fail_if_a_disk_has_filled() {
    let mut cluster = TestCluster::new();
    cluster.fill_disks(&[3]);
    cluster.leaders_during(3);
    cluster.isolated = 3;
    cluster.member(1).node.transfer_leadership(MemberId(3));
    let (reply, mut receiver) = oneshot::channel();
    cluster.member(1).node.propose([Proposal { reply, ..proposal_of(Kind::Put(pb::PutRequest::default())) }]);
    cluster.fill_disks(&[2]);
    assert_eq!(cluster.leaders_during(15), [1]);
    assert_eq!(receiver.try_recv(), Ok(Err(ConsensusError::NoSpace)));
}

/// The leader's store is always busy. Out of every 20 ticks, the leader's `apply` is blocked for `waits`, and the
/// followers' stores are busy for `followers_busy`.
#[test]
fn a_slow_store_transfers_leadership_but_high_load_does_not() {
    for (waits, followers_busy, transfers) in [(19, 2, true), (19, 20, false), (19, 7, false), (8, 0, false)]
    {
        let mut cluster = TestCluster::new();
        let transfer_tick = (0..600).find(|tick| {
            cluster.apply_waits = tick % 20 < waits;
            for id in 1..=3 {
                let store = &cluster.member(id).progress.store_thread;
                if id == 1 || tick % 20 < followers_busy { store.start_task() } else { store.set_idle() }
            }
            cluster.propose();
            cluster.leaders_during(1) != [1]
        });
        assert_eq!(
            transfer_tick.map(|tick| (100..200).contains(&tick)),
            transfers.then_some(true),
            "{transfer_tick:?}"
        );
        assert_eq!(cluster.member(1).progress.disk_fault(), transfers.then_some(DiskFault::StoreSlow));
    }
}
