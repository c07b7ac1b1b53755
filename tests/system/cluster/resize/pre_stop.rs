//! Tests the preStop command of the Helm chart's pods. tests/deploy/kubeadm.sh runs it in real pods.

use std::time::{Duration, Instant};

use super::expect;

#[tokio::test]
async fn the_pre_stop_command_pauses() {
    let started = Instant::now();
    expect("resize --chart-pre-stop=/data/data", 0, "This member may stop").await;
    assert!(started.elapsed() >= Duration::from_secs(5), "the Service had no time to drop the pod");
}
