//! Checks the resource usage of a simulated cluster, because a cluster can respond correctly while it fills a disk or
//! saturates a link.
//!
//! - Between two consensus loop iterations, raft has nothing to write. No WAL space is reserved then, and the number of
//!   spare segments is within its limit.
//! - In an idle cluster, each link carries a bounded number of messages per minute, and few of them contain data.
//! - After the faults have been cleared and the clients have left, all queues drain within `MAX_DRAIN_TIME`.

use super::{SECOND, Simulation, index_of};
use crate::pipeline::consensus::{Message, MessageType};
use crate::storage::wal::MAX_SPARES;

/// The period over which idle traffic is counted.
pub(super) const TRAFFIC_WINDOW: u64 = 60 * SECOND;
/// The most messages that one link may carry in `TRAFFIC_WINDOW`. This allows a heartbeat and an empty append per tick
/// of the fastest clock, which has 667 ticks in the window. The network also duplicates one message in 50, and each
/// duplicate gets a response.
const MAX_MESSAGES: u64 = 1500;
/// The most messages with entries or a snapshot that one link may carry in `TRAFFIC_WINDOW`. This allows an append
/// every 100 ticks or a snapshot every 300, plus the earlier retries with a shorter backoff.
const MAX_DATA_MESSAGES: u64 = 10;
/// The limit on messages with entries or a snapshot if the quorum needs the recipient, which then gets an append every
/// 10 ticks.
const MAX_DATA_MESSAGES_FOR_QUORUM: u64 = 70;
/// The time within which all queues must drain. It covers the longest timeout, measured on the slowest clock: 600 ticks
/// for a member to catch up after a snapshot.
const MAX_DRAIN_TIME: u64 = 70 * SECOND;

/// The number of messages sent on one link. Bytes are not counted, because simulated values are tiny. In a real
/// cluster, a data message (one with entries or a snapshot) can be megabytes, and any other is a few dozen bytes.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    messages: u64,
    data_messages: u64,
}

impl Simulation {
    /// Checks that a member has no reserved WAL space and not too many spare WAL segment files. Called after each
    /// consensus loop iteration.
    pub(super) fn check_wal_space(&mut self, index: usize) {
        let (seed, machine) = (self.seed, &mut self.machines[index]);
        let (id, Some(process)) = (machine.id, &mut machine.process) else { return };
        let reserved = process.node().log().reserved_bytes();
        assert_eq!(reserved, 0, "seed {seed}: {id} keeps WAL space reserved with nothing to write");
        let spares = machine.disks.spare_segments();
        assert!(spares <= MAX_SPARES, "seed {seed}: {id} keeps {spares} spare segments");
    }

    pub(super) fn count_traffic(&mut self, message: &Message) {
        let Some(links) = &mut self.idle_traffic else { return };
        let has_data = !message.entries.is_empty() || message.get_msg_type() == MessageType::MsgSnapshot;
        let traffic = links.entry((message.from, message.to)).or_default();
        traffic.messages += 1;
        traffic.data_messages += u64::from(has_data);
    }

    /// Checks the traffic that each link carried during `TRAFFIC_WINDOW`. `faulty` has the IDs of the members with a
    /// lasting fault.
    pub(super) fn check_idle_traffic(&mut self, faulty: &[u64]) {
        let (voters, has_healthy_majority) = (self.committed.voters(), self.has_healthy_majority(faulty));
        for ((from, to), traffic) in self.idle_traffic.take().expect("traffic was counted") {
            let is_needed = !has_healthy_majority && voters.contains(&to);
            let max_data = if is_needed { MAX_DATA_MESSAGES_FOR_QUORUM } else { MAX_DATA_MESSAGES };
            assert!(
                traffic.messages <= MAX_MESSAGES && traffic.data_messages <= max_data,
                "seed {}: too much idle traffic from {from} to {to}, whose fault is {:?}: {traffic:?} {}",
                self.seed,
                self.machines[index_of(to)].local_fault,
                self.description()
            );
            self.coverage.count_many("idle link with retries", (traffic.data_messages > 0).into());
            self.coverage.record_max("messages on an idle link", traffic.messages);
        }
        self.coverage.count("idle minute");
    }

    pub(super) fn check_queues_drain(&mut self) {
        let started_at = self.now;
        while let Some((id, work)) = self.member_with_pending_work() {
            let is_overdue = self.now > started_at + MAX_DRAIN_TIME;
            assert!(!is_overdue, "seed {}: {id} still has {work:?}: {}", self.seed, self.description());
            self.step();
        }
        self.coverage.record_max("units until all work has ended", self.now - started_at);
    }

    fn member_with_pending_work(&mut self) -> Option<(u64, Vec<&'static str>)> {
        let ids: Vec<u64> = self.committed.members.keys().copied().collect();
        ids.into_iter().find_map(|id| {
            let work =
                self.idle_loop(index_of(id)).map_or_else(|| vec!["a restart"], |idle| idle.pending_work());
            (!work.is_empty()).then_some((id, work))
        })
    }
}
