//! The preStop command of the Helm chart's pods, which only sleeps.
//!
//! Kubernetes has a built-in sleep action only since 1.30, and the image contains no other binary.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tokio::time::sleep;

/// How long the Kubernetes Service needs to stop routing clients to a terminating pod. The chart's `_member.tpl` uses
/// the same duration.
const DRAIN_TIME: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct PreStopArguments {
    // Selects the preStop command. The chart passes the data directory, which is not used.
    #[arg(long, hide = true, conflicts_with_all = ["size", "clear"])]
    pub chart_pre_stop: Option<PathBuf>,
}

pub(super) async fn run() -> String {
    sleep(DRAIN_TIME).await;
    "This member may stop.\n".to_owned()
}
