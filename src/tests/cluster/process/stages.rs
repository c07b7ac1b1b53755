//! The work of the threads beside the loop: `apply`, the store, the watch hub, and the transfer of snapshots.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Process;
use crate::base::ids::{LogPosition, MemberId};
use crate::pipeline::consensus::{Committed, CommittedEntry, LeaderSnapshot, Message};
use crate::server::turn::ApplyTurn;
use crate::state::command::{CommandResult, decode};
use crate::state::members::Membership;
use crate::tests::support::METRICS;

/// A committed entry with its outcomes on one member.
pub struct Applied {
    pub position: LogPosition,
    pub data: Bytes,
    pub outcomes: Vec<CommandResult>,
}

/// A snapshot on its way, with its raft message.
pub struct SnapshotInTransit {
    pub message: Message,
    pub chunks: Vec<Bytes>,
}

impl Process {
    /// Takes the work that the loop has for `apply`. It is due at this time of the simulation.
    pub fn take_committed(&mut self, due: u64) {
        let mut taken = VecDeque::new();
        self.committed.take_now(&mut taken);
        self.unapplied.extend(taken.into_iter().map(|work| (due, work)));
    }

    /// Does the work of `apply` in order, as far as it is due. Returns the new entries.
    pub fn apply_due(&mut self, now: u64) -> Vec<Applied> {
        let mut applied = Vec::new();
        while self.unapplied.front().is_some_and(|(due, _)| *due <= now) {
            match self.unapplied.pop_front().expect("it is due").1 {
                Committed::Entries(entries) if self.applies_in_batches => self.apply(entries, &mut applied),
                Committed::Entries(entries) => {
                    entries.into_iter().for_each(|entry| self.apply(vec![entry], &mut applied));
                }
                Committed::Install(install) => {
                    let before = self.reader.revision();
                    self.next_batch().install(install);
                    assert!(self.reader.revision() >= before, "the installed snapshot lowers the revision");
                }
                Committed::TakeSnapshot(to) => {
                    let capture = self.applier.capture(Instant::now() + Duration::from_secs(3600));
                    self.handle.offer_snapshot(to, capture.position(), capture.members().clone());
                    self.captures.insert(to.0, capture);
                }
                Committed::ProvideSnapshot(_) => panic!("no simulated client asks for a snapshot"),
            }
        }
        applied
    }

    fn next_batch(&mut self) -> ApplyTurn<'_> {
        ApplyTurn {
            applier: &mut self.applier,
            mailbox: &self.mailbox,
            hub: &mut self.input,
            outbox: &mut self.outbox,
            progress: self.handle.progress(),
            metrics: &METRICS,
            format: None,
            more_is_queued: !self.unapplied.is_empty(),
        }
    }

    /// Applies entries in one turn, and records the new ones with their outcomes.
    fn apply(&mut self, entries: Vec<CommittedEntry>, applied: &mut Vec<Applied>) {
        let new = entries.iter().filter(|entry| entry.position.index > self.applied().index);
        let new: Vec<_> = new.map(|entry| (entry.position, entry.data.clone())).collect();
        let mut all_outcomes = Vec::new();
        let result = self.next_batch().apply(entries, &mut |_, outcome| all_outcomes.push(outcome.clone()));
        result.expect("the entries are valid");
        for (position, data) in new {
            let commands = decode(position.index.0, &data).expect("the entry is valid").commands.len();
            applied.push(Applied { position, data, outcomes: all_outcomes.drain(..commands).collect() });
        }
    }

    /// The snapshots that raft has asked to send.
    pub fn take_snapshots(&mut self) -> Vec<SnapshotInTransit> {
        let mut snapshots = Vec::new();
        for message in std::mem::take(&mut self.outgoing.lock().snapshots) {
            let index = message.get_snapshot().get_metadata().index;
            let capture = self.captures.remove(&message.to);
            let Some(capture) = capture.filter(|capture| capture.position().index.0 == index) else {
                // This snapshot is already on its way.
                self.handle.snapshot_sent(MemberId(message.to), false);
                continue;
            };
            let chunks = capture.pieces().map(|chunk| chunk.expect("no fault is injected here")).collect();
            snapshots.push(SnapshotInTransit { message, chunks });
        }
        snapshots
    }

    /// Receives a complete snapshot. Returns `false` while another one is being received.
    pub fn receive_snapshot(&mut self, sent: &SnapshotInTransit) -> bool {
        let Ok(mut incoming) = self.importer.begin() else {
            return false;
        };
        for chunk in &sent.chunks {
            incoming.write(chunk).expect("the piece is intact");
        }
        let received = incoming.finish().expect("the snapshot is complete");
        let mut message = Message::default();
        (message.from, message.to, message.term) = (sent.message.from, sent.message.to, sent.message.term);
        let (position, members) = (received.position(), Membership::clone(&received.members()));
        self.handle.receive_snapshot(LeaderSnapshot {
            message,
            position,
            members,
            snapshot: Box::new(received),
        });
        true
    }

    /// Writes the merged batch to the store, and runs a slice of a compaction.
    pub fn persist(&mut self) {
        let work = self.mailbox.take_now();
        if let Some(store_swap) = work.install {
            self.persist.install(&store_swap).expect("no fault is injected here");
            self.disks.replace_store();
        }
        if let Some(batch) = work.batch {
            self.persist.write(&batch).expect("no fault is injected here");
        }
        if let Some(revision) = work.compact {
            self.persist.begin_compaction(revision);
        }
        self.persist.step_compaction(5).expect("no fault is injected here");
    }

    pub fn is_reading_log(&self) -> bool {
        self.outgoing.lock().log_read.is_some()
    }

    /// Reads the segment now. The log may have renamed or reused it since the read was asked for.
    pub fn finish_log_read(&mut self) {
        let (read, result) = self.outgoing.lock().log_read.take().expect("the loop waits for a read");
        assert!(result.send(read.run()).is_ok(), "the loop has given up its read");
    }

    /// Runs the hub once, as its thread does between two waits.
    pub fn run_hub(&mut self, now: Instant) {
        self.hub.turn(now).expect("no fault is injected here");
    }
}
