//! Tests the current build with the backups of other releases. It and the previous release must read and continue each
//! other's backup.

use super::{Backup, KEY, clocks};
use crate::cluster::members::{Cluster, Options};
use crate::cluster::releases::{previous_binary, released_binary};
use crate::support::server::{Launch, decklog_program};

#[tokio::test]
async fn old_and_new_members_share_a_timeline() {
    let mut backup = Backup::in_dir();
    let Some(old) = previous_binary(backup.dir.path()) else { return };
    backup.set_keys(KEY);
    let options = Options { binary: old.clone(), ..Options::default() };
    let mut cluster = Cluster::start_customized(3, options, |_, launch| backup.enable(launch)).await;
    backup.wait_until_saved(1, cluster.put_at(0, "first", "").await).await;
    cluster.replace_binary(0, decklog_program()).await;
    let mut times = Vec::new();
    for leader in [0, 1, 0] {
        cluster.transfer_leadership_to(leader).await;
        times.push((cluster.put_at(leader, "key", "before").await, super::now()));
        backup.wait_until_saved(1, cluster.put_at(leader, "key", "after").await).await;
    }
    drop(cluster);
    for binary in [decklog_program(), &old] {
        let verified = backup.run_binary(binary, &["backup", "verify", "URL"]).await;
        let text = &verified.succeeds_with(&["intact"]).text;
        assert!(!text.contains("GAP") && !text.contains("timeline 2"), "{text}");
        // If a follower writes the segment, its timestamp is slightly later than the leader's response, so the restore
        // may select the previous revision.
        for (revision, time) in &times {
            let result =
                backup.run_binary(binary, &["restore", "--from", "URL", "--dry-run", "--time", time]).await;
            // On a busy machine, a follower may mark its timestamps as unreliable.
            if result.text.contains("have unreliable timestamps") {
                continue;
            }
            let found: i64 =
                result.succeeds_with(&[]).between("Found:  revision ", " ").parse().expect("a number");
            assert!((revision - 1..=*revision).contains(&found), "{revision}: {}", result.text);
        }
    }
}

/// Release 0.2.0 stored a wrong timestamp without marking it as unreliable.
#[tokio::test]
async fn a_wrong_clock_in_an_old_backup_is_reported() {
    let backup = Backup::in_dir();
    let Some(binary) = released_binary("db0c534", backup.dir.path()) else { return };
    let launch = Launch { program: binary, ..backup.launch(&[]) };
    let Some([_, after]) = clocks::write_through_a_jump(&backup, launch).await else { return };
    let expected = ["a clock was wrong: revision 3 at ", "is followed by revision 4 at "];
    backup.restore(&["--dry-run", "--time", &after]).await.fails_with(&expected);
    backup.verify().await.succeeds_with(&expected);
    assert_eq!(backup.restored_state(&["--revision=5"]).await.texts(), ["key=5"]);
}
