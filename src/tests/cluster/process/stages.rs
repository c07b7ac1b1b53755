//! Runs the work that a real server does on threads other than the consensus loop: `apply`, store writes, the watch hub
//! and snapshot transfers.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Process;
use crate::base::ids::{LogPosition, MemberId};
use crate::pipeline::consensus::{Committed, CommittedEntry, LeaderSnapshot, Message};
use crate::server::apply_batch::ApplyBatch;
use crate::state::command::{CommandResult, decode};
use crate::state::members::Membership;
use crate::tests::support::METRICS;

/// A committed entry, with the outcomes that its commands had on one member.
pub struct Applied {
    pub position: LogPosition,
    pub data: Bytes,
    pub outcomes: Vec<CommandResult>,
}

/// A snapshot that is being sent to a member, with the raft message that announces it.
pub struct SnapshotInTransit {
    pub message: Message,
    pub chunks: Vec<Bytes>,
}

impl Process {
    /// Queues the work that the consensus loop has delivered to `apply`. The work becomes due at simulation time `due`.
    pub fn take_committed(&mut self, due: u64) {
        let mut taken = VecDeque::new();
        self.committed.take_now(&mut taken);
        self.unapplied.extend(taken.into_iter().map(|work| (due, work)));
    }

    /// Does the queued `apply` work in order, stopping at the first item that is not due at `now`. Returns the newly
    /// applied entries.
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
                    let capture = self.applier.capture(Instant::now() + Duration::from_hours(1));
                    self.handle.offer_snapshot(to, capture.position(), capture.members().clone());
                    self.captures.insert(to.0, capture);
                }
                Committed::ProvideSnapshot(_) => panic!("no simulated client asks for a snapshot"),
            }
        }
        applied
    }

    fn next_batch(&mut self) -> ApplyBatch<'_> {
        ApplyBatch {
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

    /// Applies `entries` as one batch. Appends those that were not applied before to `applied`, with their outcomes.
    fn apply(&mut self, entries: Vec<CommittedEntry>, applied: &mut Vec<Applied>) {
        let new = entries.iter().filter(|entry| entry.position.index > self.applied().index);
        let new: Vec<_> = new.map(|entry| (entry.position, entry.data.clone())).collect();
        let mut all_outcomes = Vec::new();
        let result = self.next_batch().apply(entries, &mut all_outcomes);
        result.expect("the entries are valid");
        for (position, data) in new {
            let commands = decode(position.index.0, &data).expect("the entry is valid").commands.len();
            applied.push(Applied { position, data, outcomes: all_outcomes.drain(..commands).collect() });
        }
    }

    /// Returns the snapshots that raft has requested to send since the last call.
    pub fn take_snapshots(&mut self) -> Vec<SnapshotInTransit> {
        let mut snapshots = Vec::new();
        for message in std::mem::take(&mut self.outgoing.lock().snapshots) {
            let index = message.get_snapshot().get_metadata().index;
            let capture = self.captures.remove(&message.to);
            let Some(capture) = capture.filter(|capture| capture.position().index.0 == index) else {
                // No captured snapshot matches this raft message, because this snapshot is already being sent. Report
                // the extra transfer as failed.
                self.handle.snapshot_sent(MemberId(message.to), false);
                continue;
            };
            let chunks = capture.chunks().map(|chunk| chunk.expect("no fault is injected here")).collect();
            snapshots.push(SnapshotInTransit { message, chunks });
        }
        snapshots
    }

    /// Receives a complete snapshot and passes it to the consensus loop. Returns `false` if the member is still busy
    /// with an earlier snapshot.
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

    /// Does one step of the store thread's work: installs a received snapshot, writes the pending batch, and compacts a
    /// few changes.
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

    /// Performs the read of a retained WAL segment that the consensus loop has requested for a lagging member. The WAL
    /// may have renamed or reused the segment since the request.
    pub fn finish_log_read(&mut self) {
        let (read, result) = self.outgoing.lock().log_read.take().expect("the loop waits for a read");
        assert!(result.send(read.run()).is_ok(), "the loop has given up its read");
    }

    /// Runs one iteration of the watch hub, which sends events to watchers.
    pub fn run_hub(&mut self, now: Instant) {
        self.hub.run_iteration(now).expect("no fault is injected here");
    }
}
