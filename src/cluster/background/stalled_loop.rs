//! Stands in for the consensus loop while that waits for its disk. The loop then reads no messages, so this job asks
//! the other members for their status: does another member lead now, or is a majority still in this term?

use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::base::ids::{LogIndex, MemberId, Term};
use crate::base::ticks;
use crate::cluster::peers::Peers;
use crate::pipeline::consensus::{Handle, Progress, RemoteLeader};
use crate::state::members::Members;
use crate::wire::console::MemberStatus;
use crate::wire::etcdserverpb::{Member, StatusResponse};

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(consensus: Handle, peers: Peers, members: Members) {
    let (mut ticks, progress, mut has_warned) = (ticks::every(INTERVAL), consensus.progress(), false);
    loop {
        ticks.tick().await;
        let stalled_for = progress.stall_detector.stalled_for();
        if let Some(milliseconds) = stalled_for.filter(|_| !has_warned).map(|time| time.as_millis()) {
            tracing::warn!(milliseconds, "consensus waits for the disk of the log: this member cannot lead");
        }
        has_warned = stalled_for.is_some();
        let search =
            async { tokio::time::timeout(INTERVAL, find_leader(&consensus, &peers, &members)).await };
        let leader = if stalled_for.is_some() { search.await.unwrap_or(None) } else { None };
        progress.check_stalled_loop(leader);
    }
}

async fn find_leader(consensus: &Handle, peers: &Peers, members: &Members) -> Option<RemoteLeader> {
    let mut poll = StatusPoll::start(consensus, members);
    let query = |member: Member| async move { (member.id, peers.status_of(MemberId(member.id)).await) };
    let mut responses: FuturesUnordered<_> = members.list().into_iter().map(query).collect();
    while let Some((id, response)) = responses.next().await {
        if let Ok(MemberStatus { status: Some(status), .. }) = response
            && let Some(leader) = poll.record_status(MemberId(id), &status)
        {
            return Some(leader);
        }
    }
    None
}

/// One round of questions to the other members. The simulation of clusters runs it, too.
pub(crate) struct StatusPoll<'a> {
    progress: &'a Progress,
    started_at: Instant,
    term: Term,
    voters: Vec<u64>,
    /// The answers of other voters that a confirmation of the term still needs.
    responses_needed: usize,
}

impl<'a> StatusPoll<'a> {
    /// Call this before the first question is sent.
    pub fn start(consensus: &'a Handle, members: &Members) -> Self {
        let (progress, local) = (&**consensus.progress(), consensus.status());
        // Once a leader has applied an entry of its term, its log has at most one membership change that it has not
        // applied. A majority of the voters that it knows then overlaps with every majority that could elect another.
        let voters = if local.applied.term == local.term { members.now().voters() } else { Vec::new() };
        Self {
            progress,
            started_at: progress.now(),
            term: local.term,
            responses_needed: voters.len() / 2,
            voters,
        }
    }

    /// Takes the status of another member. Returns that member if it leads in this term or a later one. A leader whose
    /// own loop waits does not say so.
    ///
    /// As soon as a majority is in this term, that is published. It confirms a leader's renewals of leases.
    pub fn record_status(&mut self, id: MemberId, status: &StatusResponse) -> Option<RemoteLeader> {
        let (term, applied) = (Term(status.raft_term), LogIndex(status.raft_applied_index));
        if status.leader == id.0 && term >= self.term {
            return Some(RemoteLeader { id, term, applied });
        }
        if term == self.term && self.voters.contains(&id.0) {
            self.responses_needed = self.responses_needed.saturating_sub(1);
            if self.responses_needed == 0 {
                self.progress.confirmed_term.send_replace(Some((term, self.started_at)));
            }
        }
        None
    }
}
