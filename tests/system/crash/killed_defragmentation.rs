//! Kills a server at the end of a defragmentation, and simulates a power cut in each fsync of the next startup. At the
//! kill, `CURRENT` points to the new database, but that rename is not yet durable. Startup must not remove the old
//! database before it is, because a power cut can restore the old `CURRENT`.

use std::fs;

use decklog::internal::wire::etcdserverpb::{DefragmentRequest, PutRequest, RangeRequest};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::crash::disk_model::{DiskModel, KeptChanges};
use crate::crash::power_cuts::{dir_for_cuts, supports_synchronous_files};
use crate::crash::process::Member;
use crate::crash::recording::{check_trace_is_complete, with_trace};
use crate::crash::trace::{self, Action};
use crate::support::libraries::{library_or_skip, skip};

#[tokio::test]
async fn killed_defragmentation_and_power_cut_lose_nothing() {
    const NAME: &str = "killed_defragmentation_and_power_cut_lose_nothing";
    let temp_dir = tempfile::tempdir().expect("a temporary folder can be created");
    let Some(library) = library_or_skip(NAME, "trace", temp_dir.path()) else {
        return;
    };
    if !supports_synchronous_files(temp_dir.path()) {
        return skip(NAME, "the file system has no synchronous files (chattr +S)");
    }
    let (root, trace) = (temp_dir.path().join("recorded"), temp_dir.path().join("trace"));
    fs::create_dir(&root).expect("the folder can be created");
    let mut model = DiskModel::new(&root);
    let before = model.clone();
    let member = with_trace(&Member::new(&root.join("data")), &library, &root, &trace);
    let mut process = member.with_variable("DECKLOG_TRACE_KILL_REPLACING", "/CURRENT").start().await;
    let put = PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() };
    process.kv().put(put).await.expect("a write is acknowledged");
    process
        .maintenance()
        .defragment(DefragmentRequest {})
        .await
        .expect_err("the defragmentation kills the server");
    process.wait_for_end().await;
    let records_before_start = trace::read(&trace).len();
    // Shut down cleanly, because a kill could come between a write and its trace record.
    member.start().await.stop().await;
    let records = trace::read(&trace);
    check_trace_is_complete(&root, &records, &before);
    let (files, mut cuts) = (dir_for_cuts(), 0);
    for (number, record) in records.iter().enumerate() {
        if let Action::SyncEnd { path, .. } = &record.action
            && number >= records_before_start
        {
            let dir_after_cut = files.path().join("left");
            model.write_files_after_cut(&dir_after_cut, KeptChanges::None, &mut StdRng::seed_from_u64(0));
            let started = Member::new(&dir_after_cut.join("data")).try_start().await;
            let process = started.unwrap_or_else(|ended| {
                panic!(
                    "the server does not start after a cut in {}: {}\n{}",
                    path.display(),
                    ended.status,
                    ended.log
                )
            });
            let range = RangeRequest { key: "key".into(), ..RangeRequest::default() };
            let found = process.kv().range(range).await.expect("the server responds").into_inner();
            assert_eq!(found.count, 1, "the key is lost after a cut in {}", path.display());
            process.kill();
            fs::remove_dir_all(&dir_after_cut).expect("the files can be removed");
            cuts += 1;
        }
        model.apply(&record.action);
    }
    println!("{cuts} cuts checked");
    assert!(cuts > 0, "the start synced nothing");
}
