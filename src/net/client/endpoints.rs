//! Decides which servers a command means. Flags come before variables, and SRV records before endpoints. The default
//! endpoint counts only if nothing names another server.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::Error;

/// Notes which of a command's arguments `endpoints` and `discovery_srv` are on the command line. It has no flag itself.
/// Its field must come before theirs, because clap removes each argument that it reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndpointOrigin {
    ignores_records: bool,
}

impl EndpointOrigin {
    /// The domain whose SRV records replace the endpoints.
    pub(super) fn domain(self, given: Option<&str>) -> Option<&str> {
        given.filter(|domain| !domain.is_empty() && !self.ignores_records)
    }

    /// The endpoints of a command that cannot look up SRV records. There is at least one.
    pub(crate) fn without_discovery(self, given: &[String]) -> Result<Vec<String>, Error> {
        if self.domain(std::env::var("ETCDCTL_DISCOVERY_SRV").ok().as_deref()).is_some() {
            return Err(Error::NoDiscovery);
        }
        Some(trimmed(given)).filter(|endpoints| !endpoints.is_empty()).ok_or(Error::NoEndpoints)
    }
}

/// Docker's env files keep the quotes around a value.
pub(super) fn trimmed(given: &[String]) -> Vec<String> {
    let endpoints = given.iter().map(|text| text.trim().trim_matches(['"', '\'']));
    endpoints.filter(|endpoint| !endpoint.is_empty()).map(str::to_owned).collect()
}

impl FromArgMatches for EndpointOrigin {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_typed = |id| {
            matches.try_contains_id(id).is_ok() && matches.value_source(id) == Some(ValueSource::CommandLine)
        };
        Ok(Self { ignores_records: is_typed("endpoints") && !is_typed("discovery_srv") })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for EndpointOrigin {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
