//! Stands in for the consensus loop while that waits for its disk. The loop then reads no messages, so this job asks
//! the other members for their status: has a leader gone on without this member, or has nobody?

use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::base::ids::{LogIndex, MemberId, Term};
use crate::base::ticks;
use crate::cluster::peers::Peers;
use crate::pipeline::consensus::{Handle, OtherLeader};
use crate::state::members::Members;
use crate::wire::console::MemberStatus;
use crate::wire::etcdserverpb::Member;

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(consensus: Handle, peers: Peers, members: Members) {
    let (mut ticks, progress, mut has_warned) = (ticks::every(INTERVAL), consensus.progress(), false);
    loop {
        ticks.tick().await;
        let waited = progress.stall_detector.stalled_for();
        if let Some(milliseconds) = waited.filter(|_| !has_warned).map(|time| time.as_millis()) {
            tracing::warn!(milliseconds, "consensus waits for the disk of the log: this member cannot lead");
        }
        has_warned = waited.is_some();
        let asked = async { tokio::time::timeout(INTERVAL, find_leader(&consensus, &peers, &members)).await };
        let leader = if waited.is_some() { asked.await.unwrap_or(None) } else { None };
        progress.check_hanging_loop(leader);
    }
}

/// The first member that says that it leads in this term or a later one. A leader whose own loop waits does not say so.
///
/// If instead every member is still in this term, and none has applied more than this one, then there is no new leader,
/// and this member knows all that was acknowledged. That confirms renewals of leases while all logs hang.
async fn find_leader(consensus: &Handle, peers: &Peers, members: &Members) -> Option<OtherLeader> {
    let (asked_at, own) = (Instant::now(), consensus.status());
    let ask = |member: Member| async move { (member.id, peers.status_of(MemberId(member.id)).await) };
    let mut answers: FuturesUnordered<_> = members.list().into_iter().map(ask).collect();
    // This member has no link to itself, so one question always fails.
    let mut unconfirmed = answers.len().saturating_sub(1);
    while let Some((id, answer)) = answers.next().await {
        let Ok(MemberStatus { status: Some(status), .. }) = answer else { continue };
        let (term, applied) = (Term(status.raft_term), LogIndex(status.raft_applied_index));
        if status.leader == id && term >= own.term {
            return Some(OtherLeader { id: MemberId(id), term, applied });
        }
        unconfirmed = unconfirmed.saturating_sub((term == own.term && applied <= own.applied.index).into());
    }
    if unconfirmed == 0 {
        consensus.progress().nobody_went_on.send_replace(Some(asked_at));
    }
    None
}
