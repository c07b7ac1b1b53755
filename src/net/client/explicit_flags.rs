//! Distinguishes flags given on the command line from those set by an environment variable or a default.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches, Id};

/// The flags that were given on the command line. This type defines no flags itself. It must be the first field of an
/// argument struct, because clap removes each argument from the matches when it reads it.
#[derive(Clone)]
pub(super) struct ExplicitFlags(Vec<Id>);

impl ExplicitFlags {
    /// Checks whether a flag was given on the command line. `field` is the name of the flag's struct field.
    pub(super) fn has(&self, field: &str) -> bool {
        self.0.iter().any(|id| id == field)
    }
}

impl FromArgMatches for ExplicitFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_explicit = |id: &&Id| {
            matches.try_contains_id(id.as_str()).is_ok()
                && matches.value_source(id.as_str()) == Some(ValueSource::CommandLine)
        };
        Ok(Self(matches.ids().filter(is_explicit).cloned().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ExplicitFlags {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
