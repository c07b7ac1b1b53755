//! Lets the caller of `apply` observe each command of an entry while the entry is applied.

use crate::base::ids::{LogIndex, MemberId};
use crate::state::command::{Command, CommandResult};

/// Receives each command before it is applied, and then its result.
pub(crate) trait CommandObserver {
    /// Called before a command is applied. `_proposer` is 0 for entries in etcd's format.
    fn before(&mut self, _index: LogIndex, _proposer: MemberId, _command: &Command) {}

    fn after(&mut self, name: &'static str, result: &CommandResult);
}

impl CommandObserver for dyn FnMut(&'static str, &CommandResult) + '_ {
    fn after(&mut self, name: &'static str, result: &CommandResult) {
        self(name, result);
    }
}

/// An observer that does nothing, for callers that only need the resulting state.
pub(crate) struct Unobserved;

impl CommandObserver for Unobserved {
    fn after(&mut self, _name: &'static str, _result: &CommandResult) {}
}
