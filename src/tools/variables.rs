//! Finds environment variables that look like settings of a command, but that no command reads. A misspelt variable
//! would otherwise leave its setting at the default without any sign.

use super::{backup, ctl, terminal};
use crate::config;

/// The prefix of the variables that select a cluster and its credentials.
pub(super) const CONNECTION: &str = "ETCDCTL_";
/// The prefixes of the variables that configure a backup, including one that users guess.
pub(super) const BACKUP: [&str; 2] = ["ETCD_BACKUP", "DECKLOG_BACKUP"];

/// A variable that has no effect.
pub(super) struct UnknownVariable {
    pub name: String,
    /// Omits the variable's value, which may be a secret.
    pub warning: String,
}

/// Returns the unknown variables that have a value and begin with one of `prefixes`.
pub(super) fn unknown(prefixes: &[&str]) -> Vec<UnknownVariable> {
    let set = std::env::vars_os().filter(|(_, value)| !value.is_empty());
    let names = set.map(|(name, _)| name.to_string_lossy().into_owned());
    names
        .filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
        .filter_map(|name| Some(UnknownVariable { warning: warning(&name)?, name }))
        .collect()
}

/// Prints a warning for each unknown variable that begins with one of `prefixes`.
pub(super) fn warn(prefixes: &[&str]) {
    for variable in unknown(prefixes) {
        terminal::print_stderr(&format!("Warning: {}", variable.warning));
    }
}

fn warning(name: &str) -> Option<String> {
    match name.strip_prefix(CONNECTION) {
        Some(rest) => (!ctl::is_variable(rest)).then(|| format!("unrecognized environment variable {name}")),
        None => config::variable_warning(name).filter(|_| !backup::is_follower_variable(name)),
    }
}
