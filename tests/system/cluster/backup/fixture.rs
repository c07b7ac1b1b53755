//! Stored backups in format 1, which every later version must open. Never regenerate an archive; add another one
//! instead.
//!
//! `format-1.tar.gz` holds two backups of the same history, `plain` and `encrypted`. Each restart of the server that
//! wrote them ended a segment.
//!
//! | revision | change | objects |
//! | --- | --- | --- |
//! | 1 | a new cluster | first full backup |
//! | 2, 3 | `a=1`, and a key and value that are not text | |
//! | 4 | lease 7 with a TTL of 9000 s and the key `leased`; the user alice with the role reader | |
//! | 5, 6 | `a=2`, `b=1` | second full backup |
//! | 7 | lease 7 is revoked | |
//! | 8 | `a` is deleted | |
//! | 9 | `c=1`, without a backup | gap, third full backup |
//! | 10 | `d=1` | |
//!
//! `format-1-times.tar.gz` holds `with-times`, whose segments have the optional fields `author` and `times`. Its
//! history is `a=1`, `a=2` right before a crash, and `a=3` after the restart.
//!
//! `format-1-chains.tar.gz` holds two backups of a cluster that was restored once, each with `a=1` in timeline 1 and
//! `a=2` in timeline 2. The segments of `chain-with-origins` have the optional field `origin`. `chain` is from the
//! release before that field.

use std::process::Command;

use super::{Backup, CommandResult, KEY, State};

const NON_TEXT_PAIR: &str = r"bin\xff\n=\x00\x01";

/// Unpacks the stored backup `name` into a temporary directory.
pub(super) fn unpack(name: &str) -> Backup {
    let mut backup = Backup::in_dir();
    let file = match name {
        "with-times" => "format-1-times",
        "chain" | "chain-with-origins" => "format-1-chains",
        _ => "format-1",
    };
    let archive = format!("{}/tests/system/cluster/backup/{file}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let unpacked = Command::new("tar").args(["-xzf", &archive]).current_dir(backup.dir.path()).status();
    assert!(unpacked.expect("tar starts").success());
    backup.url = backup.dir.path().join(name).display().to_string();
    if name == "encrypted" {
        backup.set_keys(KEY);
    }
    backup
}

/// Verifies a stored backup. Selecting its timeline skips the check of its age.
pub(super) async fn verify_archive(backup: &Backup) -> CommandResult {
    backup.run(&["backup", "verify", "URL", "--timeline=1"]).await
}

#[tokio::test]
async fn backups_in_format_1_open() {
    for backup in ["plain", "encrypted"].map(unpack) {
        verify_archive(&backup).await.succeeds_with(&[
            "to   revision 8 ",
            "GAP",
            "from revision 9 ",
            "matches the server's hash",
            "intact",
        ]);
        let state = backup.restored_state(&["--revision=5"]).await;
        assert_eq!(state.texts(), ["a=2", NON_TEXT_PAIR, "leased=yes"]);
        let pair = &state.pairs[0];
        assert_eq!(
            (pair.create_revision, pair.mod_revision, pair.version, state.pairs[2].lease),
            (2, 5, 2, 7)
        );
        let users = vec![("alice".to_owned(), vec!["reader".to_owned()])];
        assert_eq!(state, State { leases: vec![(7, 9000)], users: users.clone(), ..state.clone() });
        let newest = backup.restored_state(&[]).await;
        assert_eq!(newest.texts(), ["b=1", NON_TEXT_PAIR, "c=1", "d=1"]);
        assert_eq!((newest.leases, newest.users), (Vec::new(), users));
    }
}

#[tokio::test]
async fn unreliable_times_of_format_1_are_read() {
    let backup = unpack("with-times");
    verify_archive(&backup).await.succeeds_with(&["intact"]);
    assert_eq!(backup.restored_state(&["--revision=2"]).await.texts(), ["a=1"]);
    backup
        .restore(&["--dry-run", "--time=2026-12-26T17:44:30Z"])
        .await
        .fails_with(&["have unreliable timestamps"]);
    assert_eq!(backup.restored_state(&[]).await.texts(), ["a=3"]);
}

#[tokio::test]
async fn changes_are_listed_with_their_times() {
    let backup = unpack("encrypted");
    let listed = backup.run(&["backup", "changes", "URL", "--prefix=a", "--prefix=bin", "--prefix=d"]).await;
    let lines: Vec<&str> = listed
        .succeeds_with(&[])
        .text
        .lines()
        .map(|line| line.rsplit("+00:00  ").next().unwrap_or(line))
        .collect();
    let expected = [
        "revision 2  created  a",
        r"revision 3  created  bin\xff\n",
        "revision 5  changed  a",
        "revision 8  deleted  a",
        "GAP: changes may be missing here",
        "revision 10  created  d",
    ];
    assert_eq!(lines, expected);
    let time = listed.text.lines().nth(2).and_then(|line| line.split_once("  ")).expect("a time").0;
    backup.restore(&["--dry-run", "--time", time]).await.succeeds_with(&["Found:  revision 5 "]);
    let later = backup.run(&["backup", "changes", "URL", "--since", time]).await;
    assert!(later.succeeds_with(&[]).text.starts_with(&format!("{time}  revision 5 ")), "{}", later.text);
}

#[tokio::test]
async fn a_chain_of_restores_is_not_in_doubt() {
    for backup in ["chain", "chain-with-origins"].map(unpack) {
        assert_eq!(backup.restored_state(&[]).await.texts(), ["a=2"]);
    }
}
