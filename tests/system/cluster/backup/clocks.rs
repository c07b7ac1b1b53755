//! Tests of restores by time when timestamps are unreliable, because of wrong clocks, crashes, or a backup that ends
//! too early. A restore must return the state at that time, or list the candidate revisions.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use serde_json::Value;

use super::{Backup, KEY, OTHER_KEY, now, put};
use crate::support::libraries::library_or_skip;
use crate::support::server::{Launch, Server};

pub(super) const HOUR: i64 = 3600;

/// Controls a server's wall clock through a preloaded library. The path is a symlink whose target is the clock's offset
/// in seconds.
pub(super) struct Clock(PathBuf);

impl Clock {
    pub fn install(launch: &mut Launch) -> Option<Self> {
        let library = library_or_skip("a wrong clock", "clock", launch.folder.path())?;
        let link = launch.folder.path().join("clock");
        launch.variables.push(("LD_PRELOAD".into(), library.into()));
        launch.variables.push(("DECKLOG_CLOCK_LINK".into(), link.clone().into()));
        Some(Self(link))
    }

    pub fn set_offset(&self, seconds: i64) {
        let draft = self.0.with_extension("new");
        symlink(seconds.to_string(), &draft).and_then(|()| fs::rename(&draft, &self.0)).expect("a link");
    }
}

/// Writes revisions 2 to 6, with the server's clock an hour ahead for revision 3. Returns the true times after revision
/// 3 and after revision 5.
pub(super) async fn write_through_a_jump(backup: &Backup, mut launch: Launch) -> Option<[String; 2]> {
    let clock = Clock::install(&mut launch)?;
    let is_released = launch.program != crate::support::server::decklog_program();
    let mut server = Server::launch(launch).await;
    assert!(server.wait_for_log(if is_released { "wrote a base" } else { "wrote a full backup" }).await);
    put(&server, "key", "2").await;
    clock.set_offset(HOUR);
    put(&server, "key", "3").await;
    let during = now();
    clock.set_offset(0);
    put(&server, "key", "4").await;
    put(&server, "key", "5").await;
    let after = now();
    backup.wait_until_saved(1, put(&server, "key", "6").await).await;
    Some([during, after])
}

#[tokio::test]
async fn a_short_clock_error_hides_no_later_write() {
    let backup = Backup::in_dir();
    let Some([during, after]) = write_through_a_jump(&backup, backup.launch(&[])).await else { return };
    backup.restore(&["--dry-run", "--time", &after]).await.succeeds_with(&["Found:  revision 5 "]);
    backup.restore(&["--dry-run", "--time", &during]).await.fails_with(&["one of the revisions 2 to 3;"]);
    backup
        .run(&["backup", "changes", "URL"])
        .await
        .succeeds_with(&["(unsure)  revision 3 ", "+00:00  revision 4 "]);
}

#[tokio::test]
async fn startup_with_a_wrong_clock_is_reported() {
    let backup = Backup::in_dir();
    let mut launch = backup.serve(&[]).await.stop().await;
    let Some(clock) = Clock::install(&mut launch) else { return };
    clock.set_offset(HOUR);
    let server = Server::launch(launch).await;
    backup.wait_until_saved(1, put(&server, "key", "ahead").await).await;
    let (time, launch) = (now(), server.stop().await);
    backup.restore(&["--dry-run", "--time", &time]).await.fails_with(&["revision 2 at ", "is in the future"]);
    clock.set_offset(0);
    let server = Server::launch(launch).await;
    backup.wait_until_saved(1, put(&server, "key", "right").await).await;
    let expected = ["a clock was wrong: revision 2 at ", "--revision"];
    backup.restore(&["--dry-run", "--time", &time]).await.fails_with(&expected);
    backup.verify().await.succeeds_with(&expected);
}

/// Each restart with a different first key in the key file writes a full backup, and then prunes.
#[tokio::test]
async fn a_date_far_ahead_prunes_nothing() {
    let mut backup = Backup::in_dir();
    backup.set_keys(KEY);
    let mut launch = backup.serve(&[]).await.stop().await;
    let Some(clock) = Clock::install(&mut launch) else { return };
    for (keys, offset) in [([OTHER_KEY, KEY], 0), ([KEY, OTHER_KEY], 30 * 24 * HOUR)] {
        backup.set_keys(keys.join("\n"));
        clock.set_offset(offset);
        let mut server = Server::launch(launch).await;
        assert!(server.wait_for_log("wrote a full backup").await);
        launch = server.stop().await;
    }
    backup.run(&["backup", "list", "URL"]).await.succeeds_with(&["full backups: 3,"]);
}

/// The second put comes right after a segment was written, so it is rarely saved before the crash.
#[tokio::test]
async fn a_crash_does_not_move_writes_in_time() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    backup.wait_until_saved(1, put(&server, "key", "saved").await).await;
    put(&server, "key", "unsaved").await;
    let (time, launch) = (now(), server.kill());
    let server = Server::launch(launch).await;
    backup.wait_until_saved(1, put(&server, "key", "later").await).await;
    let result = backup.restore(&["--dry-run", "--time", &time]).await;
    if result.succeeded {
        result.succeeds_with(&["Found:  revision 3 "]);
    } else if !result.text.contains("has a gap at that point") {
        result.fails_with(&["one of the revisions 2 to 3;"]);
    }
}

#[tokio::test]
async fn a_time_after_the_end_is_refused() {
    let backup = Backup::in_dir();
    let server = backup.serve(&[]).await;
    put(&server, "key", "old").await;
    let mut launch = server.stop().await;
    launch.more_flags.clear();
    let server = Server::launch(launch).await;
    put(&server, "key", "new").await;
    let (time, url) = (now(), server.launch.client_url());
    put(&server, "key", "mistake").await;
    let undo = backup.restore(&["--time", &time, "--prefix=key", "--overwrite", "--into", &url]).await;
    undo.fails_with(&["the backup ends ", " before that time", "with --timeline 1 --revision 2"]);
    assert_eq!(super::state_of(&server).await.texts(), ["key=mistake"]);
    backup
        .restore(&["--dry-run", "--time=2099-01-01 00:00"])
        .await
        .fails_with(&["that time is in the future"]);
}

/// Runs a new cluster whose clock is three days behind, and writes revision 2. Returns the stopped member with its
/// clock corrected, and a time at which the cluster had that revision.
async fn write_three_days_ago(backup: &Backup) -> Option<(Launch, String)> {
    let mut launch = backup.launch(&[]);
    let clock = Clock::install(&mut launch)?;
    clock.set_offset(-72 * HOUR);
    let mut server = Server::launch(launch).await;
    assert!(server.wait_for_log("wrote a full backup").await);
    put(&server, "key", "old").await;
    let time = (jiff::Timestamp::now() - jiff::SignedDuration::from_hours(72)).to_string();
    backup.wait_until_saved(1, put(&server, "key", "last").await).await;
    let launch = server.stop().await;
    clock.set_offset(0);
    Some((launch, time))
}

/// Restores the backup as a cluster with another peer URL, which writes timeline 2.
async fn recover_on_another_host(backup: &Backup) -> Server {
    let launch = backup.launch(&[]);
    backup.restore_member(&launch, &[]).await.succeeds_with(&["Restored "]);
    let mut server = Server::launch(launch).await;
    assert!(server.wait_for_log("wrote a full backup").await);
    server
}

#[tokio::test]
async fn verify_fails_for_a_backup_that_has_stopped() {
    let backup = Backup::in_dir();
    let Some((stopped, _)) = write_three_days_ago(&backup).await else { return };
    let verify = async |flags: &[&str]| backup.run(&[&["backup", "verify", "URL"], flags].concat()).await;
    let old = ["intact, but old: it ends 3days ", "with revision 3 at ", "--timeline 1"];
    assert!(!verify(&[]).await.fails_with(&old).text.contains("The backup is intact."));
    verify(&["--timeline=1", "--max-age=30M"]).await.fails_with(&old);
    for flag in ["--timeline=1", "--max-age=4d"] {
        verify(&[flag]).await.succeeds_with(&["The backup is intact."]);
    }
    let result = verify(&["-w", "json"]).await;
    let report =
        serde_json::Deserializer::from_str(&result.fails_with(&old).text).into_iter::<Value>().next();
    let report = report.expect("a report").expect("JSON");
    assert_eq!((report["ok"].as_bool(), report["revision"].as_i64()), (Some(false), Some(3)));
    assert_eq!(
        (report["age_seconds"].as_i64().map(|age| age / HOUR), report["keys"].as_i64()),
        (Some(72), Some(1))
    );

    // After a recovery of the same member, only the newest timeline must be recent, so losing it makes the backup old.
    fs::remove_dir_all(stopped.data_dir()).expect("the data exists");
    backup.restore_member(&stopped, &[]).await.succeeds_with(&["Restored "]);
    let mut recovered = Server::launch(stopped).await;
    backup.wait_until_saved(2, put(&recovered, "key", "new").await).await;
    assert!(recovered.wait_for_log("wrote a full backup").await);
    recovered.stop().await;
    verify(&[]).await.succeeds_with(&["The backup is intact."]);
    fs::remove_dir_all(backup.path("timeline-2")).expect("the timeline exists");
    verify(&[]).await.fails_with(&old);
}

#[tokio::test]
async fn a_running_drill_does_not_hide_that_the_backup_has_stopped() {
    let backup = Backup::in_dir();
    let Some(_production) = write_three_days_ago(&backup).await else { return };
    recover_on_another_host(&backup).await.stop().await;
    backup.verify().await.fails_with(&["timeline 1 is intact, but old", "pass --timeline 2 --max-age 1h"]);
    let advised = backup.run(&["backup", "verify", "URL", "--timeline=2", "--max-age=1h"]).await;
    advised.succeeds_with(&["The backup is intact."]);
}

/// Production's backup has stopped, and a drill writes to its target. That looks exactly like a recovery on other hosts.
#[tokio::test]
async fn a_drill_after_a_stopped_backup_is_restored_only_on_request() {
    let backup = Backup::in_dir();
    let Some((production, before)) = write_three_days_ago(&backup).await else { return };
    let drill = recover_on_another_host(&backup).await;
    put(&drill, "key", "new").await;
    let after = now();
    backup.wait_until_saved(2, put(&drill, "key", "later").await).await;
    let choose = ["choose one with --timeline"];
    backup.restore(&["--dry-run"]).await.fails_with(&choose);
    backup.restore(&["--dry-run", "--time", &after]).await.fails_with(&choose);
    backup.run(&["open", "URL", "--", "true"]).await.fails_with(&choose);
    backup.restore_member(&production, &["--dry-run"]).await.fails_with(&choose);
    backup.restore(&["--dry-run", "--timeline=2"]).await.succeeds_with(&[", timeline 2, keys: 1"]);
    backup.restore(&["--dry-run", "--time", &before]).await.succeeds_with(&["Found:  revision 2 "]);
}

/// The new cluster has writes before its first full backup, so nothing proves when it started.
#[tokio::test]
async fn a_time_before_a_recovery_on_other_hosts_needs_no_timeline() {
    let backup = Backup::in_dir();
    let old = backup.serve(&[]).await;
    put(&old, "key", "good").await;
    let before = now();
    backup.wait_until_saved(1, put(&old, "key", "bad").await).await;
    old.stop().await;
    let new = backup.restored(&[]).await;
    put(&new, "key", "new").await;
    let mut launch = new.stop().await;
    backup.enable(&mut launch);
    assert!(Server::launch(launch).await.wait_for_log("wrote a full backup").await);
    backup.restore(&["--dry-run", "--time", &before]).await.succeeds_with(&["Found:  revision 2 "]);
    backup.restore(&["--dry-run"]).await.fails_with(&["may have different initial members"]);
}
