//! Tests the preStop command of the Helm chart's pods. tests/deploy/kubeadm.sh runs it in real pods.

use std::time::{Duration, Instant};

use super::expect;
use crate::cluster::members::Cluster;

/// Chart 0.4.0 may run the current binary, and allows its preStop command an hour. The command must return after a
/// short pause, even if the quorum needs the member.
#[tokio::test]
async fn a_member_that_the_quorum_needs_stops_after_a_pause() {
    let mut cluster = Cluster::start(3).await;
    cluster.kill(0);
    let data_dir = cluster.launch_of_stopped(0).data_dir();
    cluster.launch(0).await;
    cluster.kill(2);
    cluster.put_at(0, "key", "value").await;
    let args = format!(
        "resize --chart-pre-stop={} --chart-ready-host=localhost --chart-own-probe={}",
        data_dir.display(),
        cluster.urls()[0]
    );
    let started = Instant::now();
    let output = expect(&args, 0, "This member may stop").await;
    assert!(started.elapsed() >= Duration::from_secs(5), "the Service had no time to drop the pod");
    assert!(output.contains("--chart-own-probe has no effect"), "{output}");
}

#[tokio::test]
async fn stop_anyway_says_that_it_has_no_effect() {
    expect("resize --stop-anyway", 0, "--stop-anyway has no effect").await;
}
