//! Detects a prolonged lack of a leader, so that streams which require one are cancelled.

use std::time::Duration;

use tokio::sync::watch;

use crate::base::ids::MemberId;
use crate::base::ticks;
use crate::pipeline::consensus::Handle;

/// As in etcd, streams that require a leader are cancelled after this many consecutive checks find none. Checks are one
/// election timeout apart.
const MAX_CHECKS_WITHOUT_LEADER: u32 = 3;

/// Checks for a leader until the future is dropped. Sets `leaderless` to true while streams that require a leader must
/// be cancelled.
pub async fn run(consensus: Handle, election_timeout: Duration, leaderless: watch::Sender<bool>) {
    let mut ticks = ticks::every(election_timeout);
    let mut checks_without_leader = 0_u32;
    loop {
        ticks.tick().await;
        checks_without_leader = if consensus.last_known_leader() == MemberId(0) {
            checks_without_leader.saturating_add(1)
        } else {
            0
        };
        let is_lost = checks_without_leader >= MAX_CHECKS_WITHOUT_LEADER;
        leaderless.send_if_modified(|before| std::mem::replace(before, is_lost) != is_lost);
    }
}
