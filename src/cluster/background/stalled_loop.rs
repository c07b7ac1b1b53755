//! Polls the other members while the consensus loop is blocked on WAL I/O. A blocked loop reads no messages, so this
//! job finds out from the peers' status whether another member has become leader, or whether a majority is still in
//! this member's term.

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

/// Checks every second whether the consensus loop is blocked, and polls the peers if it is. Runs until the future is
/// dropped.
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

/// Evaluates the responses to one round of status requests to the other members. The cluster simulation also uses this
/// type.
pub(crate) struct StatusPoll<'a> {
    progress: &'a Progress,
    started_at: Instant,
    term: Term,
    voters: Vec<u64>,
    /// How many more voters must report this member's term before a majority has confirmed that term.
    responses_needed: usize,
}

impl<'a> StatusPoll<'a> {
    /// Starts a poll of the other members' status. Call this before sending the first request, because only responses
    /// given after the recorded start time prove that the term was still current at that time.
    pub fn start(consensus: &'a Handle, members: &Members) -> Self {
        let (progress, local) = (&**consensus.progress(), consensus.status());
        // A leader can confirm its term only after it has applied an entry of that term. From then on, its raft log
        // holds at most one unapplied membership change, so a majority of the voters that it knows overlaps with every
        // majority that could elect another leader.
        let voters = if local.applied.term == local.term { members.now().voters() } else { Vec::new() };
        Self {
            progress,
            started_at: progress.now(),
            term: local.term,
            responses_needed: voters.len() / 2,
            voters,
        }
    }

    /// Records the status of member `id`. Returns that member if it is the leader in this member's term or a later one.
    /// A leader whose own consensus loop is blocked does not report itself as leader.
    ///
    /// As soon as a majority of voters has reported this member's term, the term is published in
    /// `Progress::confirmed_term`. A leader uses that to confirm lease renewals without a read barrier.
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
