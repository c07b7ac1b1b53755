//! Generates docs/commands.md from the template `page.md` and the real binary's help and exit codes, and checks that
//! the committed page is up to date.

use std::fs;
use std::process::Command;

use crate::support::captured::CapturedProcess;
use crate::support::server::decklog_program;
use crate::support::until::LIMIT;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn commands_page_is_up_to_date() {
    let others = ["[flags]", "ctl", "utl", "gateway", "grpc-proxy", "help"];
    let own = listed_commands().into_iter().filter(|(name, _)| !others.contains(&name.as_str()));
    let mut commands: Vec<_> = own.flat_map(|(name, purpose)| with_subcommands(&name, &purpose)).collect();
    // `bench kube` has its own parser, so the help of `bench` does not list it as a subcommand.
    commands.push(("bench kube".to_owned(), "generate a synthetic Kubernetes load".to_owned()));
    commands.sort();
    let flags = connection_flags();
    let rows: String = commands.iter().map(|(name, purpose)| row(name, purpose, &flags)).collect();
    let flags: String =
        flags.iter().map(|(flag, variable)| format!("| `{flag}` | `{variable}` |\n")).collect();
    let template =
        fs::read_to_string(format!("{ROOT}/tests/system/commands/page.md")).expect("the frame exists");
    let (page, path) = (
        template.replace("{commands}\n", &rows).replace("{flags}\n", &flags),
        format!("{ROOT}/docs/commands.md"),
    );
    if std::env::var_os("DECKLOG_WRITE_DOCS").is_some() {
        fs::write(&path, &page).expect("written");
    }
    let is_current = fs::read_to_string(&path).is_ok_and(|written| written == page);
    assert!(is_current, "write it again: DECKLOG_WRITE_DOCS=1 cargo test --test system commands::page");
}

/// Runs `decklog` with space-separated arguments. Returns the exit code and stdout.
pub(super) fn run(args: &str) -> (i32, String) {
    let mut command = Command::new(decklog_program());
    let output =
        CapturedProcess::run(command.env_clear().args(args.split(' ')), "", LIMIT).expect("the command ends");
    (output.code.expect("no signal"), output.stdout_text())
}

/// The name and the purpose of each command in `decklog help`.
pub(super) fn listed_commands() -> Vec<(String, String)> {
    let overview = run("help").1;
    let lines = overview.lines().take_while(|line| *line != "Examples:");
    let rows = lines.filter_map(|line| line.strip_prefix("  decklog ")?.split_once(' '));
    rows.map(|(name, purpose)| (name.to_owned(), purpose.trim().to_owned())).collect()
}

/// Returns the name and purpose of each subcommand, or of the command itself if it has none.
fn with_subcommands(name: &str, purpose: &str) -> Vec<(String, String)> {
    let help = run(&format!("{name} -h")).1;
    let Some((_, subcommands)) = help.split_once("\nCommands:\n") else {
        return vec![(name.to_owned(), purpose.to_owned())];
    };
    let subcommands = subcommands
        .lines()
        .map_while(|line| line.trim().split_once(' '))
        .filter(|(subcommand, _)| *subcommand != "help");
    subcommands
        .map(|(subcommand, purpose)| (format!("{name} {subcommand}"), purpose.trim().to_owned()))
        .collect()
}

/// Returns the flags of `decklog health` that have an `ETCDCTL_` environment variable, each with its variable.
pub(super) fn connection_flags() -> Vec<(String, String)> {
    let help = run("health -h").1;
    let names = help.split("[env: ETCDCTL_").skip(1).filter_map(|rest| rest.split(['=', ']']).next());
    let mut flags: Vec<_> = names
        .map(|name| (format!("--{}", name.to_lowercase().replace('_', "-")), format!("ETCDCTL_{name}")))
        .collect();
    flags.sort();
    flags
}

/// Builds a command's row for the table in docs/commands.md. Also checks that a command with `--endpoints` has all
/// connection flags.
fn row(name: &str, purpose: &str, flags: &[(String, String)]) -> String {
    let (code, help) = run(&format!("help {name}"));
    assert_eq!(code, 0, "{name} has no help");
    for (flag, _) in flags.iter().filter(|_| help.contains("--endpoints <")) {
        assert!(help.contains(flag), "{name} lacks {flag}");
    }
    let [connects, has_json] =
        ["--cacert", "--write-out"].map(|flag| if help.contains(flag) { "yes" } else { "" });
    let (usage_error_code, (first, rest)) = (run(&format!("{name} --no-such-flag")).0, purpose.split_at(1));
    format!("| `{name}` | {}{rest} | {connects} | {has_json} | {usage_error_code} |\n", first.to_uppercase())
}
