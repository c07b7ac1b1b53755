//! Tests a first session with a follower: the commands in the README, and the output on a terminal.

use std::fs;
use std::io::Read;

use super::{Follower, LONG_TIMEOUTS, ctl, etcd_and_target, follow_command};
use crate::cluster::backup::{put, state_of};
use crate::etcdctl::terminal::Terminal;
use crate::support::server::{Process, decklog_program};

#[tokio::test]
async fn the_commands_in_the_readme_undo_a_deletion() {
    let Some((source, url, backup)) = etcd_and_target().await else { return };
    let readme =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).expect("it is readable");
    let (_, rest) = readme.split_once("To undo a deletion").expect("the README has the procedure");
    let block = rest.split("```").nth(1).expect("a code block follows");
    let commands: Vec<_> = block.lines().filter_map(|line| line.strip_prefix("decklog ")).collect();
    let [find, preview, restore] = commands[..] else { panic!("expected three commands: {block}") };
    let run = async |line: &str| {
        let line = line.replace("s3://backups/prod", "URL").replace("https://etcd-1:2379", &url);
        assert!(!line.replace(&url, "").contains("://"), "the command has an unknown address: {line}");
        backup.run(&Vec::from_iter(line.split(' '))).await
    };

    let follower = Follower::start(&backup, &url, &[]).await;
    // The README's deletion has revision 42.
    for revision in 2..=41 {
        put(&source, format!("/shop/{revision}"), "value").await;
    }
    let before = state_of(&source).await.texts();
    ctl(&source, "del /shop/ --prefix").await;
    follower.wait_until_current().await;
    run(find).await.succeeds_with(&["revision 42  deleted  /shop/41"]);
    run(preview).await.succeeds_with(&["deleted, to put back  /shop/"]);
    assert_eq!(state_of(&source).await.pairs, []);
    run(restore).await.succeeds_with(&["Keys restored: 40"]);
    assert_eq!(state_of(&source).await.texts(), before);
}

/// `Follower::stop` checks that the output has only JSON lines without a terminal.
#[tokio::test]
async fn a_terminal_shows_the_progress_of_a_download() {
    let Some((_source, url, backup)) = etcd_and_target().await else { return };
    let Terminal { mut keyboard, device } = Terminal::open();
    let mut command = follow_command(decklog_program(), &backup, &url, &LONG_TIMEOUTS);
    command.env("TERM", "xterm");
    let follower = Process::spawn(command, device);
    backup.wait_until_saved(1, 1).await;
    drop(follower);
    let mut screen = Vec::new();
    keyboard.read_to_end(&mut screen).expect_err("a closed terminal ends with an error");
    let screen = String::from_utf8_lossy(&screen);
    assert!(
        ["downloading a snapshot: ", " kB/", " left"].iter().all(|part| screen.contains(part)),
        "{screen}"
    );
}
