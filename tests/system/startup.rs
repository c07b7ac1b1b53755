//! Tests startup and shutdown: invalid flags, configuration files, the data directory, IDs, log output and signals.

mod backup_path;
mod data_dir;
mod drop_in;
mod files;
mod hosts;
mod ids;
mod ignored_initial_cluster;
mod ineffective_settings;
mod installers;
mod logs;
mod memory;
mod refused;
mod shutdown;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::captured::{CapturedProcess, Output};

const LIMIT: Duration = Duration::from_secs(60);

/// Runs `binary` to completion in `dir`, with additional environment variables.
fn run_in(dir: &Path, binary: &Path, args: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(binary);
    command.args(args).current_dir(dir).envs(variables.iter().copied());
    CapturedProcess::run(&mut command, "", LIMIT).unwrap_or_else(|fault| panic!("{args:?}: {fault}"))
}

/// Returns the sorted names of a directory's entries.
fn list_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("the folder exists");
    let mut names: Vec<String> = entries
        .map(|entry| entry.expect("the folder can be listed").file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

/// Returns stderr without the initial "starting Decklog" log line.
fn after_start_line(output: &Output) -> String {
    let stderr = output.stderr_text();
    match stderr.split_once('\n') {
        Some((first, rest)) if first.contains(r#""msg":"starting Decklog""#) => rest.to_owned(),
        _ => stderr,
    }
}

/// Expects exit code 1, one line about the failure on stderr, and nothing on stdout.
fn assert_refused(output: &Output, line: &str) {
    assert_eq!(after_start_line(output), format!("decklog: {line}\n"));
    assert_eq!((output.code, output.stdout_text().as_str()), (Some(1), ""));
}

/// The warnings in a server's log, except the one that every unoptimized build logs.
fn warnings(log: &str) -> Vec<&str> {
    log.lines().filter(|line| line.contains("\"warn\"") && !line.contains("is not optimized")).collect()
}
