//! Tests a disk whose fsyncs fail. `bad_disk.c` injects the errors into the server's process.

use std::time::Duration;

use crate::crash::process::Member;
use crate::crash::workload::Workload;
use crate::support::bad_disk;
use crate::support::libraries::library_or_skip;
use crate::support::seeds::seed;

/// Duration of the load before the disk fails.
const LOAD: Duration = Duration::from_millis(700);
const WRITERS: usize = 4;

#[tokio::test]
async fn failed_fsync_stops_the_server() {
    let seed = seed();
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(library) = library_or_skip("failed_fsync_stops_the_server", "bad_disk", temp_dir.path()) else {
        return;
    };
    let data = temp_dir.path().join("data");
    let healthy = Member::new(&data);
    let mut workload = Workload::new(WRITERS, seed);
    for directory in ["wal", "store"] {
        let mut process = healthy.with_bad_disk(&library, temp_dir.path()).start().await;
        let running = workload.start(&process);
        tokio::time::sleep(LOAD).await; // the duration of the load, not a wait for a condition
        let mut ended = None;
        // The last request of each writer fails without an acknowledgement.
        workload = running
            .finish(async || {
                bad_disk::inject(temp_dir.path(), "sync-error", &format!("data/member/{directory}"));
                ended = Some(process.wait_for_end().await);
            })
            .await;
        let ended = ended.expect("the closure has run");
        println!("{directory}: {}: {}", ended.status, ended.log.lines().last().unwrap_or_default());
        assert_eq!(ended.status.code(), Some(1), "expected exit code 1: {}\n{}", ended.status, ended.log);
        assert!(ended.log.contains("Input/output error"), "the log does not name the error:\n{}", ended.log);
        bad_disk::clear(temp_dir.path());
        let process = healthy.start().await;
        workload.check(&process).await;
        process.kill();
    }
}
