//! The preStop command of the Helm chart's pods, which only sleeps.
//!
//! Kubernetes has a built-in sleep action only since 1.30, and the image contains no other binary. Chart 0.4.0 runs
//! this command on every Kubernetes version, even with a newer image.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tokio::time::sleep;

/// How long the Kubernetes Service needs to stop routing clients to a terminating pod. The chart's `_member.tpl` uses
/// the same duration.
const DRAIN_TIME: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct PreStopArguments {
    /// Has no effect, because the Helm chart's pods stop without waiting for quorum.
    #[arg(long, conflicts_with_all = ["size", "clear"])]
    pub stop_anyway: bool,
    // Selects the preStop command. The value is the data directory, which only Decklog 0.4.0 reads.
    #[arg(long, hide = true, conflicts_with_all = ["size", "clear"])]
    pub chart_pre_stop: Option<PathBuf>,
    // This flag is accepted, but only prints a notice that it has no effect.
    #[arg(long, hide = true)]
    pub chart_own_probe: Option<String>,
}

pub(super) async fn run() -> String {
    sleep(DRAIN_TIME).await;
    "This member may stop.\n".to_owned()
}
