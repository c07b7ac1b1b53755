//! Checks the `ETCDCTL_` environment variables. Setting both a variable and its flag is an error, and an unknown
//! variable causes a warning.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command};

use super::Globals;
use super::failure::{CtlResult, Exit, FAILED};
use crate::tools::terminal;

/// The `ETCDCTL_` variables that do not correspond to a global flag, each with the command that reads it.
const COMMAND_VARIABLES: [(&str, &str); 3] =
    [("cluster", "endpoint"), ("watch_key", "watch"), ("watch_range_end", "watch")];

/// The variable that lets flags override their `ETCDCTL_` variables. The Helm chart's pods set it, because they have no
/// shell with which to unset a variable.
const FLAGS_OVERRIDE: &str = "DECKLOG_FLAGS_OVERRIDE";

/// Checks whether any of etcdctl's commands reads the variable `ETCDCTL_{name}`.
pub(crate) fn is_variable(name: &str) -> bool {
    let root = global_flags();
    let flags = root.get_arguments().map(|flag| flag.get_id().as_str());
    flags.chain(COMMAND_VARIABLES.map(|(id, _)| id)).chain(["api"]).any(|id| id.to_ascii_uppercase() == name)
}

pub(super) fn check(matches: &ArgMatches) -> CtlResult {
    let root = global_flags();
    let flags_override = std::env::var_os(FLAGS_OVERRIDE).is_some_and(|value| value == "true");
    for (variable, _value) in std::env::vars_os() {
        let variable = variable.to_string_lossy();
        let Some(name) = variable.strip_prefix("ETCDCTL_") else { continue };
        let is_variable_for = |id: &str| id.to_ascii_uppercase() == name;
        if let Some(flag) = root.get_arguments().find(|flag| is_variable_for(flag.get_id().as_str())) {
            if !flags_override
                && matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine)
            {
                let flag = flag.get_long().unwrap_or_default();
                let text = "conflicting environment variable is shadowed by corresponding command-line flag";
                return Err(Exit::new(FAILED, format!("{text}: unset {variable}, or omit --{flag}")));
            }
        } else if name != "API"
            && !COMMAND_VARIABLES
                .iter()
                .any(|(id, command)| is_variable_for(id) && matches.subcommand_name() == Some(command))
        {
            // Print only the variable's name, because its value may be a secret.
            terminal::print_stderr(&format!("Warning: unrecognized environment variable {variable}"));
        }
    }
    Ok(())
}

/// Returns a command with only the global flags, which is much cheaper to build than one with all subcommands.
fn global_flags() -> Command {
    Globals::augment_args(Command::new("etcdctl"))
}
