//! The view of a caller into an entry while it is applied, command by command.

use crate::base::ids::{LogIndex, MemberId};
use crate::state::command::{Command, CommandResult};

/// Sees each command, and then its result.
pub(crate) trait CommandObserver {
    /// `proposer` is 0 in etcd's entries.
    fn before(&mut self, _index: LogIndex, _proposer: MemberId, _command: &Command) {}

    fn after(&mut self, name: &'static str, result: &CommandResult);
}

impl CommandObserver for dyn FnMut(&'static str, &CommandResult) + '_ {
    fn after(&mut self, name: &'static str, result: &CommandResult) {
        self(name, result);
    }
}

/// For a caller that needs only the state.
pub(crate) struct Unobserved;

impl CommandObserver for Unobserved {
    fn after(&mut self, _name: &'static str, _result: &CommandResult) {}
}
