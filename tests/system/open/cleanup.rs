//! Tests the temporary directory of `decklog open`, and how the tool exits together with its child command.

use std::fs;

use super::{Sandbox, assert_refused, output, succeeds};
use crate::support::captured::CapturedProcess;
use crate::support::small_disk::SmallDisk;
use crate::support::until::LIMIT;

#[tokio::test]
async fn open_exits_with_the_code_of_its_command() {
    let sandbox = Sandbox::with_snapshot().await;
    for (script, code) in [("exit 7", 7), ("kill -KILL $$", 137)] {
        assert_eq!(output(sandbox.command("open saved -- sh -c").arg(script)).code, Some(code));
    }
    let missing = output(&mut sandbox.command("open saved -- ./missing"));
    assert!(missing.code == Some(1) && missing.stderr_text().contains("cannot run ./missing"), "{missing:?}");
    assert!(sandbox.copy_dirs().is_empty());
}

#[tokio::test]
async fn a_signal_stops_the_command_and_leaves_no_files() {
    let sandbox = Sandbox::with_snapshot().await;
    for (signal, code) in [("HUP", 129), ("INT", 130), ("QUIT", 131), ("TERM", 143)] {
        // Tests that run in the background inherit ignored signals, so `env --default-signal` resets them.
        let mut open = std::process::Command::new("env");
        open.arg("--default-signal").arg(super::decklog_program()).args(["open", "saved", "--", "cat"]);
        let mut process =
            CapturedProcess::spawn(open.current_dir(&sandbox.0).env("TMPDIR", sandbox.0.path()));
        process.write("a line\n");
        process.wait_for_lines(1, LIMIT).expect("the command runs");
        assert_eq!(sandbox.copy_dirs().len(), 1);
        process.signal(signal);
        // The output pipe closes only once both `decklog open` and `cat` have exited.
        assert_eq!(process.wait_for_end(LIMIT).expect("both end").code, Some(code));
        assert!(sandbox.copy_dirs().is_empty(), "{signal}");
    }
}

#[tokio::test]
async fn the_next_run_reports_the_copy_left_by_a_killed_run() {
    let sandbox = Sandbox::with_snapshot().await;
    let copy = sandbox.open("saved");
    let dir = sandbox.copy_dirs()[0].display().to_string();
    let is_reported = || succeeds(&mut sandbox.command("open saved -- true")).stderr_text().contains(&dir);
    assert!(!is_reported());
    copy.process.signal("KILL");
    copy.process.wait_for_end(LIMIT).expect("it ends");
    assert!(is_reported());
}

#[tokio::test]
async fn an_unsuitable_temporary_directory_is_refused() {
    let sandbox = Sandbox::with_snapshot().await;
    let check = |name: &str, reason| {
        assert_refused(sandbox.command("open saved").env("TMPDIR", sandbox.path(name)), reason)
    };
    for name in [&"long".repeat(25), "a,b"] {
        fs::create_dir(sandbox.path(name)).expect("created");
    }
    check(&"long".repeat(25), "too long for a socket; set TMPDIR");
    check("a,b", "characters");
    check("missing", "No such file");
    if let Some(disk) =
        SmallDisk::mount("an_unsuitable_temporary_directory_is_refused", &sandbox.path("small"), 16)
    {
        check("small", "the copy needs");
        assert_eq!(fs::read_dir(&disk.path).expect("listed").count(), 0);
    }
}
