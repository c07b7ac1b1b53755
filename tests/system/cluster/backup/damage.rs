//! Tests with missing, swapped and corrupt backup objects, and with wrong keys. Each error must identify the object and
//! the last usable restore point.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;

use super::{Backup, OTHER_KEY, fixture, put};
use crate::support::server::Server;
use crate::support::until::until;

const LAST_POINT: &str = "the last restore point before it is revision ";
const PART: &str = "timeline-1/base/0000000007/000000";

pub(super) fn segment(number: u64) -> String {
    format!("timeline-1/log/0000000/{number:010}")
}

fn flip_a_bit(path: &Path) {
    let mut bytes = fs::read(path).expect("the object exists");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).expect("the object can be written");
}

fn replaced(bytes: &[u8], old: &str, new: &str) -> Vec<u8> {
    let at =
        bytes.windows(old.len()).position(|part| part == old.as_bytes()).expect("the object has the text");
    [&bytes[..at], new.as_bytes(), &bytes[at + old.len()..]].concat()
}

/// Changes an object and updates its trailing digest to match. Returns the old and new digests in hexadecimal.
fn rewrite(path: &Path, change: impl FnOnce(&[u8]) -> Vec<u8>) -> [String; 2] {
    let bytes = fs::read(path).expect("the object exists");
    let old = &bytes[..bytes.len() - 32];
    let new = change(old);
    fs::write(path, [&new[..], digest(&SHA256, &new).as_ref()].concat()).expect("the object can be written");
    [old, &new].map(|object| HEXLOWER.encode(digest(&SHA256, object).as_ref()))
}

/// Replaces text in an object's header, and updates the digest. Returns the old and new digests.
fn forge(path: &Path, old: &str, new: &str) -> [String; 2] {
    rewrite(path, |object| replaced(object, old, new))
}

/// Gives the object `name` a defect: "missing", "unreadable", "damaged", or any other word to swap it for segment 1.
pub(super) fn damage_object(backup: &Backup, name: &str, defect: &str) {
    let path = backup.path(name);
    match defect {
        "missing" => fs::remove_file(path).expect("the object exists"),
        // Even root cannot read a directory as a file.
        "unreadable" => {
            fs::remove_file(&path).and_then(|()| fs::create_dir(&path)).expect("the object exists")
        }
        "damaged" => flip_a_bit(&path),
        _ => drop(fs::copy(backup.path(&segment(1)), path).expect("the object exists")),
    }
}

#[tokio::test]
async fn a_bad_segment_is_reported_with_the_last_restore_point() {
    // Segment 5 holds revisions 4 to 6, and a full backup follows it. Segment 9 has no later full backup before the
    // gap.
    for (number, last, wanted) in [(5, "3", "--revision=5"), (9, "6", "--revision=8")] {
        for defect in ["missing", "damaged", "swapped"] {
            let (backup, name) = (fixture::unpack("encrypted"), segment(number));
            damage_object(&backup, &name, defect);
            let texts = [&format!("{name} is {defect}"), &*format!("{LAST_POINT}{last} ")];
            backup.verify().await.fails_with(&texts).fails_with(&["ok: restored revision 10 "]);
            backup.restore(&[wanted]).await.fails_with(&texts);
            backup
                .restore(&["--dry-run", "--revision", last])
                .await
                .succeeds_with(&[&format!("Found:  revision {last} ")]);
        }
    }
}

#[tokio::test]
async fn list_reports_a_missing_segment() {
    let backup = fixture::unpack("encrypted");
    damage_object(&backup, &segment(5), "missing");
    let listed = backup.run(&["backup", "list", "URL"]).await;
    listed.fails_with(&[&format!("{} is missing; {LAST_POINT}3 ", segment(5)), "from revision 6 "]);
}

#[tokio::test]
async fn damage_at_the_end_is_not_silently_skipped() {
    for name in [&segment(13), "timeline-1/base/0000000012/000000", "timeline-1/base/0000000012/manifest"] {
        let backup = fixture::unpack("plain");
        damage_object(&backup, name, "damaged");
        let last = format!("{LAST_POINT}{} ", if name.contains("log") { 9 } else { 8 });
        backup.restore(&[]).await.fails_with(&[&format!("{name} is damaged"), &last]);
        backup.verify().await.fails_with(&[&format!("{name} is damaged")]);
        assert!(!backup.dir.path().join("default.decklog").exists());
    }
}

#[tokio::test]
async fn an_earlier_full_backup_replaces_a_bad_one() {
    for defect in ["missing", "damaged", "swapped"] {
        let backup = fixture::unpack("encrypted");
        let intact = backup.restored_state(&["--revision=7"]).await;
        damage_object(&backup, PART, defect);
        backup.verify().await.fails_with(&[&format!("{PART} is {defect}")]);
        assert_eq!(backup.restored_state(&["--revision=7"]).await, intact);
    }
}

#[tokio::test]
async fn a_full_backup_without_its_manifest_is_reported() {
    let backup = fixture::unpack("plain");
    damage_object(&backup, "timeline-1/base/0000000012/manifest", "missing");
    let texts = ["timeline-1/base/0000000012/manifest is missing", "FAULT: no base follows the gap"];
    backup.verify().await.fails_with(&texts);
    backup.run(&["backup", "list", "URL"]).await.fails_with(&texts);
    backup.restore(&[]).await.fails_with(&[&format!("{LAST_POINT}8 ")]);
}

/// An interrupted copy of the backup can leave full backups without the change log.
#[tokio::test]
async fn a_lost_change_log_is_a_fault() {
    let backup = fixture::unpack("plain");
    fs::remove_dir_all(backup.path("timeline-1/log")).expect("the log exists");
    let text = format!("{} is missing; {LAST_POINT}9 ", segment(12));
    backup.verify().await.fails_with(&[&text]);
    backup.restore(&[]).await.fails_with(&[&text]);
    backup.restore(&["--dry-run", "--revision=9"]).await.succeeds_with(&["Found:  revision 9 "]);
}

/// One part of a full backup is replaced with a FIFO, which blocks `verify` while the test prunes objects.
#[tokio::test]
async fn pruning_during_verify_is_no_fault() {
    let backup = fixture::unpack("plain");
    let full_backups = fs::read_dir(backup.path("timeline-1/base")).expect("the folder exists");
    let oldest = full_backups.map(|entry| entry.expect("a folder").path()).min().expect("a base");
    let (manifest, held) = (oldest.join("manifest"), backup.path(PART));
    let content = fs::read(&held).expect("the part exists");
    fs::remove_file(&held).expect("the part exists");
    assert!(Command::new("mkfifo").arg(&held).status().expect("mkfifo starts").success());
    let old_segments: Vec<_> = (1..7).map(|number| backup.path(&segment(number))).collect();
    let pruning = std::thread::spawn(move || {
        let mut pipe = fs::OpenOptions::new().write(true).open(&held)?;
        fs::remove_file(&held).and_then(|()| fs::write(&held, &content))?;
        [manifest].iter().chain(&old_segments).try_for_each(fs::remove_file)?;
        pipe.write_all(&content)
    });
    fixture::verify_archive(&backup).await.succeeds_with(&[
        "was pruned during verification",
        "ok: restored revision 10 ",
        "intact",
    ]);
    pruning.join().expect("the thread ends").expect("the files exist");
}

#[tokio::test]
async fn a_new_full_backup_bypasses_a_damaged_change_log() {
    let backup = Backup::in_dir();
    let mut server = backup.serve(&[]).await;
    // The first corruption is found by a restart. After the second, the operator requests a full backup.
    for is_restarted in [true, false] {
        let newest = || fs::read_dir(backup.path("timeline-1/log/0000000")).expect("the log exists").count();
        backup.wait_until_saved(1, put(&server, "key", "lost").await).await;
        let damaged = segment(newest() as u64);
        backup.wait_until_saved(1, put(&server, "key", "later").await).await;
        flip_a_bit(&backup.path(&damaged));
        backup.verify().await.fails_with(&[&format!("{damaged} is damaged"), "decklog backup request-base"]);
        if is_restarted {
            server = Server::launch(server.stop().await).await;
        } else {
            backup
                .run(&["backup", "request-base", "URL"])
                .await
                .succeeds_with(&["Requested a full backup of timeline 1."]);
        }
        until("the present can be restored", async || backup.restore(&["--dry-run"]).await.succeeded).await;
    }
    assert_eq!(backup.restored_state(&[]).await.texts(), ["key=later"]);
}

#[tokio::test]
async fn forged_objects_are_refused() {
    let backup = fixture::unpack("encrypted");
    forge(&backup.path(&segment(13)), "\"log_bytes\":", "\"log_bytes\":1");
    backup.restore(&[]).await.fails_with(&["0013 is damaged: it was modified after encryption"]);

    // In an unencrypted backup, only the chain of digests shows that the objects do not belong together.
    let backup = fixture::unpack("plain");
    forge(&backup.path(&segment(4)), "\"log_bytes\":", "\"log_bytes\":1");
    backup.verify().await.fails_with(&["0005 is swapped: it belongs to a different history"]);
    forge(&backup.path(PART), "{", "{ ");
    backup.verify().await.fails_with(&[&format!("{PART} is swapped: it belongs to a different history")]);
    forge(&backup.path(&segment(13)), "decklog backup 1", "decklog backup 2");
    backup.restore(&[]).await.fails_with(&["has format 2, which needs a newer version"]);
}

/// A buggy server could write a change log in which every object is intact but one value is wrong.
#[tokio::test]
async fn verify_finds_a_log_with_a_wrong_value() {
    let backup = fixture::unpack("plain");
    let mut digests = rewrite(&backup.path(&segment(5)), |object| {
        let header_len: usize = object.split_inclusive(|byte| *byte == b'\n').take(2).map(<[u8]>::len).sum();
        let content = replaced(&zstd::decode_all(&object[header_len..]).expect("a frame"), "yes", "yep");
        [&object[..header_len], &zstd::encode_all(&*content, 1).expect("compressed")].concat()
    });
    for number in 6..=13 {
        digests = forge(&backup.path(&segment(number)), &digests[0], &digests[1]);
        if [7, 12].contains(&number) {
            forge(&backup.path(&format!("timeline-1/base/{number:010}/manifest")), &digests[0], &digests[1]);
        }
    }
    let text = "its segments do not match the hash of timeline-1/base/0000000007";
    backup.verify().await.fails_with(&[text, "problems found in the backup: 1"]);
}

#[tokio::test]
async fn only_the_right_key_opens_a_backup() {
    let mut backup = fixture::unpack("encrypted");
    backup.variables.clear();
    backup
        .run(&["backup", "list", "URL"])
        .await
        .succeeds_with(&["to   revision 10 ", "key 6930a35726d81108"]);
    let no_key = ["is encrypted with the key 6930a35726d81108: provide that key with --backup-key-file"];
    backup.restore(&[]).await.fails_with(&no_key);
    backup.run(&["backup", "changes", "URL"]).await.fails_with(&no_key);
    backup.set_keys(OTHER_KEY);
    let wrong_key = ["manifest is encrypted with the key 6930a35726d81108, which is not in the key file"];
    backup.run(&["backup", "list", "URL"]).await.fails_with(&wrong_key);
    backup.verify().await.fails_with(&wrong_key);
    backup.restore(&[]).await.fails_with(&wrong_key);
    backup.url = backup.dir.path().join("plain").display().to_string();
    backup.restore(&[]).await.fails_with(&["is not encrypted, but a key was provided"]);
}

/// The stored backups have three full backups each, in two spans.
#[tokio::test]
async fn a_key_mismatch_is_reported_once_and_not_as_damage() {
    for (name, key, command, text) in [
        ("encrypted", None, "verify", "provide that key with --backup-key-file"),
        ("encrypted", Some(OTHER_KEY), "verify", "which is not in the key file"),
        ("encrypted", Some(OTHER_KEY), "list", "which is not in the key file"),
        ("plain", Some(OTHER_KEY), "verify", "is not encrypted, but a key was provided"),
    ] {
        let mut backup = fixture::unpack(name);
        backup.variables.clear();
        key.into_iter().for_each(|key| backup.set_keys(key));
        let result = backup.run(&["backup", command, "URL"]).await;
        let output = &result.fails_with(&["repeat the command with"]).text;
        assert_eq!(output.matches(text).count(), 1, "{output}");
        assert!(["FAULT", "problems found", "intact"].iter().all(|word| !output.contains(word)), "{output}");
    }
}
