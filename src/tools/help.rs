//! `decklog help`, `decklog version`, and the suggestion for a misspelt command.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
use serde_json::json;

use crate::base::version::{DECKLOG_VERSION, ETCD_VERSION};
use crate::config::Tool;
use crate::tools::help_text::examples;
use crate::tools::output::OutputArguments;
use crate::tools::{ctl, terminal};

const MORE: &str = "Run decklog help COMMAND for help on a command, or decklog --help for the server flags.";
/// Commands that users try because other tools have them, each with the arguments to `decklog` that are suggested
/// instead.
const COMMON_GUESSES: [(&str, &str); 7] = [
    ("etcdctl", "ctl"),
    ("etcdutl", "utl"),
    ("status", "ctl endpoint status"),
    ("run", "[flags]"),
    ("serve", "[flags]"),
    ("server", "[flags]"),
    ("start", "[flags]"),
];

/// Print the Decklog version and the etcd version it is compatible with.
#[derive(Parser)]
#[command(name = "decklog version", bin_name = "decklog version")]
#[command(after_help = examples(&["decklog version -w json"]))]
struct Version {
    #[command(flatten)]
    output: OutputArguments,
}

/// Runs `decklog help [COMMAND]`. For a command, it calls `run_tool` to run that command with `--help`.
pub(super) fn run(args: &[OsString], run_tool: fn(Tool, Vec<OsString>) -> ExitCode) -> ExitCode {
    // Drop all arguments from the first flag or `--` onwards. The command could otherwise take the appended `--help` as
    // a value, and really run.
    let mut words = args.iter().take_while(|word| !word.as_encoded_bytes().starts_with(b"-"));
    let word = words.next().map_or("help".into(), |word| word.to_string_lossy());
    match Tool::named(&word) {
        Some(Tool::Help) => terminal::print(&format!("{}\n{MORE}\n", Tool::overview())),
        Some(tool) => run_tool(tool, words.cloned().chain(["--help".into()]).collect()),
        None => suggest_command(&word)
            .unwrap_or_else(|| unknown_command(&word, "run decklog help for a list of commands")),
    }
}

/// Runs `decklog version` with the arguments after its name.
pub(super) fn version(args: Vec<OsString>) -> ExitCode {
    let Version { output } = Version::parse_from(std::iter::once("decklog version".into()).chain(args));
    terminal::print(&output.render(
        || format!("decklog {DECKLOG_VERSION}, with the API of etcd {ETCD_VERSION}\n"),
        || json!({ "decklog": DECKLOG_VERSION, "etcd": ETCD_VERSION }),
    ))
}

/// Prints an error that suggests the command that `word` probably means, and returns the exit code. Returns `None`
/// without printing if `word` is a flag or resembles no command.
pub(super) fn suggest_command(word: &str) -> Option<ExitCode> {
    if word.starts_with('-') {
        return None;
    }
    let tools = Tool::all().map(|(name, _)| (name.clone(), name));
    let ctl_commands = ctl::command_names().into_iter().map(|name| (name.clone(), format!("ctl {name}")));
    let guesses = COMMON_GUESSES.map(|(guess, meant)| (guess.to_owned(), meant.to_owned()));
    let typed = word.to_lowercase();
    let known = tools
        .chain(ctl_commands)
        .chain(guesses)
        .map(|(name, meant)| (strsim::osa_distance(&typed, &name), meant));
    let (mistakes, meant) = known.min_by_key(|(mistakes, _)| *mistakes)?;
    (mistakes <= typed.len() / 3).then(|| unknown_command(word, &format!("did you mean decklog {meant}?")))
}

fn unknown_command(word: &str, hint: &str) -> ExitCode {
    terminal::print_error(&format!("decklog: {word:?} is not a command; {hint}"))
}
