//! `decklog inspect` prints a short summary, with the most important lines first.

use std::fs;
use std::process::Command;

use super::put;
use crate::support::captured::CapturedProcess;
use crate::support::server::{Launch, Server, decklog_program};
use crate::support::until::{LIMIT, until};

fn inspect(launch: &Launch, flags: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(decklog_program());
    let output = CapturedProcess::run(command.arg("inspect").args(flags).arg(launch.data_dir()), "", LIMIT);
    let output = output.expect("the tool ends in time");
    (output.code, output.stdout_text())
}

#[tokio::test]
async fn inspect_shows_the_end_of_the_wal_first() {
    let server = Server::start(decklog_program(), &[]).await;
    for number in 0..100 {
        put(&server, &number.to_string()).await;
    }
    let launch = server.stop().await;
    let (code, text) = inspect(&launch, &[]);
    assert_eq!(code, Some(0), "{text}");
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines.len() < 25, "{text}");
    assert!(lines[0].starts_with("member "), "{text}");
    assert!(lines[1].starts_with("last entry: term 2, index 10"), "{text}");
    let index = lines[1].split_once("index ").and_then(|(_, rest)| rest.split(' ').next()).expect("a number");
    assert_eq!(lines[2], format!("committed: at least through index {index}"));
    assert_eq!(lines[3], format!("applied: term 2, index {index}, revision 101"));
    // Flags add the details.
    let (_, records) = inspect(&launch, &["--records"]);
    let is_record = |line: &&str| line.contains("; entries ") && line.ends_with(" bytes");
    assert!(records.lines().filter(is_record).count() >= 100, "{records}");
    let (_, entries) = inspect(&launch, &["--entries"]);
    assert!(entries.lines().filter(|line| line.ends_with(": Put")).count() >= 100, "{entries}");
    // Without the WAL, the last entry is the last one that the store has applied.
    fs::remove_dir_all(launch.data_dir().join("member/wal")).expect("the log exists");
    let (code, text) = inspect(&launch, &[]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains(&format!("last entry: term 2, index {index} ")), "{text}");
}

#[tokio::test]
async fn a_signal_leaves_no_copy_of_the_store() {
    let launch = Server::start(decklog_program(), &[]).await.stop().await;
    // This sparse file takes no space, but copying it takes minutes.
    let huge_file =
        fs::File::create(launch.data_dir().join("member/store/endless")).expect("the store exists");
    huge_file.set_len(1 << 40).expect("a sparse file");
    let temp_dir = tempfile::tempdir().expect("a temporary folder");
    let copies = || fs::read_dir(&temp_dir).expect("listed").count();
    let mut command = Command::new(decklog_program());
    let process =
        CapturedProcess::spawn(command.arg("inspect").arg(launch.data_dir()).env("TMPDIR", temp_dir.path()));
    until("the copy begins", async || copies() == 1).await;
    process.signal("TERM");
    assert_eq!(process.wait_for_end(LIMIT).expect("it ends").code, Some(143));
    assert_eq!(copies(), 0);
}
