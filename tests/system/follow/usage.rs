//! Tests a first session with a follower: the commands in the README, and the output on a terminal.

use std::fs;
use std::io::Read;

use super::{Follower, LONG_TIMEOUTS, etcd_and_target, follow_command};
use crate::etcdctl::terminal::Terminal;
use crate::support::server::{Process, decklog_program};

#[tokio::test]
async fn the_diff_in_the_readme_is_real() {
    let Some((_source, url, backup)) = etcd_and_target().await else { return };
    let readme =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).expect("it is readable");
    let block = readme.split("```").find(|block| block.contains("--diff")).expect("the README has a diff");
    let follower = Follower::start(&backup, &url, &[]).await;
    let steps: Vec<&str> = block.split("$ decklog ").skip(1).collect();
    assert_eq!(steps.len(), 3, "{block}");
    for step in steps {
        let (line, expected) = step.split_once('\n').expect("output follows each command");
        // The only quoted word is the last one.
        let (words, quoted) = line.split_once(" '").unzip();
        let mut args = Vec::from_iter(words.unwrap_or(line).split(' '));
        args.extend(quoted.iter().flat_map(|word| [word.trim_end_matches('\''), "--endpoints", &url]));
        backup.run(&args).await.succeeds_with(&[expected.trim_start_matches("...")]);
        follower.wait_until_current().await;
    }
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
