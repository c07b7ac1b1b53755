//! Watches for a missing leader: ends streams that require one when there has been none for long. Also logs when this
//! member's own consensus loop stalls, and checks whether this member is sick.

use std::time::Duration;

use tokio::sync::watch;

use crate::base::ids::MemberId;
use crate::base::ticks;
use crate::pipeline::consensus::{Handle, SicknessCheck};

/// Streams that require a leader end after this many checks without one, an election timeout apart, as in etcd.
const MAX_CHECKS_WITHOUT_LEADER: u32 = 3;

/// Runs until it is dropped. `leaderless` is true while streams that require a leader must end.
pub async fn run(consensus: Handle, election_timeout: Duration, leaderless: watch::Sender<bool>) {
    let mut ticks = ticks::every(election_timeout);
    let (mut without, mut stalls) = (0_u32, false);
    let (progress, mut sickness) = (consensus.progress(), SicknessCheck::new(election_timeout));
    loop {
        tokio::select! {
            _ = ticks.tick() => sickness.measure(progress),
            () = progress.sickness.news() => {
                sickness.publish(progress);
                continue;
            }
        }
        // This comes first, because etcd's client resumes a watch that a sick member ends, but not one without a leader.
        sickness.publish(progress);
        without = if consensus.status().leader == MemberId(0) { without.saturating_add(1) } else { 0 };
        let is_lost = without >= MAX_CHECKS_WITHOUT_LEADER;
        leaderless.send_if_modified(|before| std::mem::replace(before, is_lost) != is_lost);
        let stalled = progress.stall_detector.stalled_for();
        if let Some(time) = stalled.filter(|_| !stalls) {
            let milliseconds = time.as_millis();
            tracing::warn!(milliseconds, "consensus waits for the disk of the log: this member cannot lead");
        }
        stalls = stalled.is_some();
        progress.check_loop();
    }
}
