//! The preStop command of the Helm chart's pods, which only sleeps.
//!
//! Kubernetes can sleep by itself only since 1.30, and the image has no other program. The chart 0.4.0 runs this command
//! on every version of Kubernetes, also with a later image.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tokio::time::sleep;

/// The Service needs this long until it sends no more clients to a pod that stops. `_member.tpl` has the same time.
const DRAIN_TIME: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct PreStopArguments {
    /// Has no effect, because the Helm chart's pods stop without waiting for quorum.
    #[arg(long, conflicts_with_all = ["size", "clear"])]
    pub stop_anyway: bool,
    // The value is the data directory. Only the program of 0.4.0 reads it.
    #[arg(long, hide = true, conflicts_with_all = ["size", "clear"])]
    pub chart_pre_stop: Option<PathBuf>,
    // Has no effect.
    #[arg(long, hide = true)]
    pub chart_own_probe: Option<String>,
}

pub(super) async fn run() -> String {
    sleep(DRAIN_TIME).await;
    "This member may stop.\n".to_owned()
}
