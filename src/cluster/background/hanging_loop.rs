//! Stands in for the consensus loop while that waits for its disk. The loop then reads no heartbeats, so this job asks
//! the other members whether one of them leads and goes on.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::base::ids::{LogIndex, MemberId, Term};
use crate::base::ticks;
use crate::cluster::peers::Peers;
use crate::pipeline::consensus::{Handle, OtherLeader};
use crate::state::members::Members;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(consensus: Handle, peers: Peers, members: Members) {
    let (mut ticks, progress, mut has_warned) = (ticks::every(INTERVAL), consensus.progress(), false);
    loop {
        ticks.tick().await;
        let waited = progress.stall_detector.stalled_for();
        let mut leader = None;
        if let Some(milliseconds) = waited.map(|time| time.as_millis()) {
            if !has_warned {
                tracing::warn!(
                    milliseconds,
                    "consensus waits for the disk of the log: this member cannot lead"
                );
            }
            let asked = find_leader(&peers, &members, consensus.status().term);
            leader = tokio::time::timeout(INTERVAL, asked).await.unwrap_or(None);
        }
        has_warned = waited.is_some();
        progress.check_hanging_loop(leader);
    }
}

/// The first member that says that it leads in `term` or later. A leader whose own loop waits does not say so.
async fn find_leader(peers: &Peers, members: &Members, term: Term) -> Option<OtherLeader> {
    let ask = |id| async move {
        let status = peers.status_of(MemberId(id)).await.ok()?.status?;
        let (term, applied) = (Term(status.raft_term), LogIndex(status.raft_applied_index));
        (status.leader == id).then_some(OtherLeader { id: MemberId(id), term, applied })
    };
    // This member has no link to itself, so that question fails at once.
    let mut answers: FuturesUnordered<_> = members.now().voters().into_iter().map(ask).collect();
    while let Some(answer) = answers.next().await {
        if answer.is_some_and(|leader| leader.term >= term) {
            return answer;
        }
    }
    None
}
