//! One step of the node: persists a raft `Ready`, sends its messages, and delivers committed entries for `apply`.

use raft::eraftpb::{Entry, Message};

use super::super::log::is_change;
use super::super::message::join_appends;
use super::{CommittedEntry, Error, Network, Node, Step};
use crate::base::ids::{LogIndex, LogPosition, Term};
use crate::state::command::{self, LeaseChange};

impl Node {
    /// Whether `step` has something to do.
    pub fn has_ready(&self) -> bool {
        self.raw.has_ready()
            || !self.responses.is_empty()
            || self.withheld.front().is_some_and(|entry| self.may_deliver(entry))
    }

    /// Returns the lease grants and revocations in the entries that this leader's next step writes. No peer has
    /// received those entries yet.
    pub(crate) fn new_lease_changes(&self) -> impl Iterator<Item = (LeaseChange, LogIndex)> {
        let entries = if self.is_leader() { self.raw.raft.raft_log.unstable_entries() } else { &[] };
        entries.iter().flat_map(|entry| {
            command::lease_changes(&entry.data).map(|change| (change, LogIndex(entry.index)))
        })
    }

    /// Persists raft's new entries and hard state, sends its messages, and returns the committed entries. A leader
    /// sends its messages before its own fsync, unless its term or vote has changed. All other messages are sent after
    /// the fsync.
    ///
    /// The commit index normally needs no fsync, because a leader announces it again. The commit of a membership
    /// change, however, is fsynced before any message announces it. The removed member may stop at that point, and a
    /// member that forgot the removal in a crash would wait for its vote.
    ///
    /// # Errors
    /// See `Error`. No write may be acknowledged after an error.
    pub fn step(&mut self, network: &mut dyn Network) -> Result<Step, Error> {
        let mut step = Step::default();
        let mut ready = self.raw.ready();
        // Use raft's commit index rather than the committed entries in `ready`. Raft returns those entries in pages,
        // but its messages announce the whole commit index.
        let commit = LogIndex(self.raw.raft.raft_log.committed);
        let changes_members = self.raw.store().commits_change(commit, ready.entries());
        let has_new_term_or_vote = ready.hs().is_some_and(|new| self.raw.store().has_new_term_or_vote(new));
        let mut messages = self.outgoing(ready.take_messages());
        messages.append(&mut self.responses);
        // Send before the local fsync, so that followers fsync in parallel (raft thesis, 10.2.1). This is safe, because
        // raft counts the leader's own copy only after `advance_append`.
        if !changes_members && !has_new_term_or_vote {
            self.assert_durable();
            messages.drain(..).for_each(|message| network.send(message));
            network.send_buffered();
        }
        let snapshot = ready.snapshot().get_metadata();
        if snapshot.index > 0 {
            let position = LogPosition { index: LogIndex(snapshot.index), term: Term(snapshot.term) };
            step.install = Some(self.install_snapshot(position)?);
            step.members_changed = true;
        } else {
            self.assert_reserved(ready.entries());
        }
        self.discount_changes(ready.entries());
        let mut committed = ready.take_committed_entries();
        self.raw.mut_store().append(ready.hs(), ready.entries())?;
        if changes_members {
            self.raw.mut_store().flush_commit()?;
        } else if ready.must_sync() {
            self.raw.mut_store().flush()?;
        }
        self.assert_durable();
        messages.into_iter().for_each(|message| network.send(message));
        ready.take_persisted_messages().into_iter().for_each(|message| network.send(message));
        let mut light = self.raw.advance_append(ready);
        if let Some(install) = &step.install {
            // Advance raft's applied index to the snapshot. A campaign reads the log from that index, and the earlier
            // entries are gone.
            self.applied(install.position.index);
        }
        // The leader's own fsync may have completed a majority.
        if let Some(commit) = light.commit_index().map(LogIndex) {
            let changes_members = self.raw.store().commits_change(commit, &[]);
            self.raw.mut_store().set_commit(commit);
            if changes_members {
                self.raw.mut_store().flush_commit()?;
            }
        }
        self.outgoing(light.take_messages()).into_iter().for_each(|message| network.send(message));
        network.send_buffered();
        committed.append(&mut light.take_committed_entries());
        // Apply membership changes only after `advance_append`, which panics if the leader that persisted the entries
        // is no longer a member.
        self.deliver_committed(committed, &mut step)?;
        self.step_down_if_removed();
        self.after_raft_call();
        Ok(step)
    }

    /// Prepares a leader's messages for sending.
    fn outgoing(&mut self, messages: Vec<Message>) -> Vec<Message> {
        let mut messages = join_appends(messages);
        self.pace_stalled_followers(&mut messages);
        self.with_extensions(messages)
    }

    /// Subtracts new membership changes from raft's count of uncommitted bytes. Raft adds each entry's `data` to that
    /// count and subtracts it on commit, but the log drops a membership change's `data` in between. Raft accepts a
    /// proposal above its size limit only while the count is zero, so a remainder would block such proposals for the
    /// rest of the term.
    fn discount_changes(&mut self, new_entries: &[Entry]) {
        for change in new_entries.iter().filter(|entry| is_change(entry)) {
            self.raw.raft.reduce_uncommitted_size(std::slice::from_ref(change));
        }
    }

    fn deliver_committed(&mut self, entries: Vec<Entry>, step: &mut Step) -> Result<(), Error> {
        if step.install.is_some() {
            self.withheld.clear();
        }
        self.withheld.extend(entries);
        while let Some(mut entry) = self.withheld.pop_front() {
            if !self.may_deliver(&entry) {
                self.withheld.push_front(entry);
                break;
            }
            self.assert_committed(&entry);
            let position = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
            let data = match is_change(&entry) {
                false => entry.take_data(),
                true => {
                    let data = entry.take_context();
                    step.members_changed |= self.change_members(position, &data)?;
                    data
                }
            };
            let replies = self.pending.committed(position, &data);
            step.committed.push(CommittedEntry { position, data, replies });
        }
        self.withheld.shrink_to(1024);
        Ok(())
    }

    /// Checks whether a committed entry may be delivered to `apply`. An entry that removes this member is withheld
    /// until a peer knows that it is committed. The remaining members could otherwise wait forever for this member's
    /// vote.
    ///
    /// A follower waits until a leader announces the commit. A leader waits until a majority of the remaining voters
    /// know of it. If only the leader knows of the commit and then fails, the remaining members may still need the
    /// removed member's vote, and continue when the leader returns.
    fn may_deliver(&self, entry: &Entry) -> bool {
        let knows_commit = |id: &u64| {
            // etcd does not report its commit index. If the cluster may contain etcd members, use each peer's match
            // index instead, because the commit index has been sent to every member that has the entry.
            let known =
                |peer: &raft::Progress| if self.is_mixed() { peer.matched } else { peer.committed_index };
            self.raw.raft.prs().get(*id).is_some_and(|progress| known(progress) >= entry.index)
        };
        if !is_change(entry) || self.leader_commit >= entry.index || !self.removes_self(&entry.context) {
            return true;
        }
        let mut remaining = self.members.voters();
        remaining.retain(|id| *id != self.id.0);
        self.is_leader() && remaining.iter().filter(|id| knows_commit(id)).count() > remaining.len() / 2
    }
}
