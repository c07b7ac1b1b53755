//! Start and stop: refused flags, configuration files, the data directory, ids, logs, signals.

mod data_dir;
mod drop_in;
mod files;
mod ids;
mod ignored_list;
mod installers;
mod logs;
mod refused;
mod stop;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::captured::{CapturedProcess, Output};

const LIMIT: Duration = Duration::from_secs(60);

/// Runs a program to its end in `folder`, with additional environment variables.
fn run_in(folder: &Path, program: &Path, args: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(program);
    command.args(args).current_dir(folder).envs(variables.iter().copied());
    CapturedProcess::run(&mut command, "", LIMIT).unwrap_or_else(|fault| panic!("{args:?}: {fault}"))
}

/// The sorted names in a folder.
fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).expect("the folder exists");
    let mut names: Vec<String> = entries
        .map(|entry| entry.expect("the folder can be listed").file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

/// Expects exit code 1, one line on stderr, and nothing on stdout.
fn assert_refused(output: &Output, line: &str) {
    assert_eq!(output.stderr_text(), format!("decklog: {line}\n"));
    assert_eq!((output.code, output.stdout_text().as_str()), (Some(1), ""));
}
