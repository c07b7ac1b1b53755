//! Watches for a missing leader: ends streams that require one when there has been none for long.

use std::time::Duration;

use tokio::sync::watch;

use crate::base::ids::MemberId;
use crate::base::ticks;
use crate::pipeline::consensus::Handle;

/// Streams that require a leader end after this many checks without one, an election timeout apart, as in etcd.
const MAX_CHECKS_WITHOUT_LEADER: u32 = 3;

/// Runs until it is dropped. `leaderless` is true while streams that require a leader must end.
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
