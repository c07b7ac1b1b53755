//! Implements `--promote-when-ready`: a learner keeps requesting its promotion until it is a voter. The leader decides
//! whether the learner is in sync.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use crate::base::ids::MemberId;
use crate::pipeline::consensus::Handle;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Retries the promotion every second until this member is a voter. `promote` sends the request to the leader.
pub async fn run<F, E>(consensus: Handle, promote: impl Fn() -> F)
where
    F: Future<Output = Result<(), E>>,
    E: Display,
{
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_logged = String::new();
    loop {
        ticks.tick().await;
        let status = consensus.status();
        if status.leader == MemberId(0) {
            continue;
        }
        if !status.is_learner {
            return;
        }
        match promote().await {
            Ok(()) => tracing::info!("this member is in sync and was promoted to voter"),
            Err(error) if error.to_string() != last_logged => {
                last_logged = error.to_string();
                tracing::info!(%error, "this learner has not been promoted yet");
            }
            Err(_already_logged) => {}
        }
    }
}
