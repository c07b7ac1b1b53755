//! Lets the caller of `apply` observe each command of an entry while the entry is applied.

use crate::base::ids::{LogIndex, MemberId};
use crate::state::command::{Command, CommandResult};

/// Receives each command before it is applied, and then its result.
pub trait CommandObserver {
    /// Called before a command is applied. `_proposer` is 0 for entries in etcd's format.
    fn before(&mut self, _index: LogIndex, _proposer: MemberId, _command: &Command) {}

    fn after(&mut self, name: &'static str, result: &CommandResult);
}

/// An observer that does nothing, for callers that only need the resulting state.
pub struct Unobserved;

impl CommandObserver for Unobserved {
    fn after(&mut self, _name: &'static str, _result: &CommandResult) {}
}

/// Collects the results, including those that no client waits for.
#[cfg(test)]
impl CommandObserver for Vec<CommandResult> {
    fn after(&mut self, _name: &'static str, result: &CommandResult) {
        self.push(result.clone());
    }
}
