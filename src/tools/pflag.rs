//! Makes clap parse a command line like etcd's tools, which use Go's cobra and pflag.
//!
//! Flags may appear anywhere, even before their subcommand. A boolean flag accepts `=false`. If a flag is repeated, the
//! last one wins, and a value may start with a dash. A unique prefix selects a subcommand. Errors use pflag's messages
//! and exit code 1.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::builder::{OsStringValueParser, Resettable, TypedValueParser};
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Command, Parser, ValueEnum};

use crate::tools::{go, terminal};

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Zsh,
    Fish,
    Powershell,
}

/// A command line, split into its subcommand names and the remaining arguments.
pub(crate) struct SplitCommandLine {
    root: Command,
    pub(crate) commands: Vec<String>,
    pub(crate) rest: Vec<OsString>,
    /// The word found where a subcommand was expected, if it matches no subcommand.
    pub(crate) unknown: Option<String>,
}

/// Prints the shell completion script for the command `T`.
pub(crate) fn completion<T: Parser>(shell: Shell) -> ExitCode {
    let shell = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
        Shell::Powershell => clap_complete::Shell::PowerShell,
    };
    let (mut command, mut script) = (T::command(), Vec::new());
    let name = command.get_name().to_owned();
    command = command.mut_args(|flag| flag.global(true)).disable_help_subcommand(true);
    clap_complete::generate(shell, &mut command, name, &mut script);
    terminal::print(&String::from_utf8_lossy(&script))
}

impl SplitCommandLine {
    /// Splits `args` according to the subcommands of `root`. The flags of `root` become global, so they apply to all
    /// subcommands.
    pub(crate) fn new(root: Command, args: Vec<OsString>) -> Self {
        let (mut commands, mut rest, mut unknown) = (Vec::new(), Vec::new(), None);
        let (mut command, mut flags) = (&root, root.get_arguments().collect::<Vec<_>>());
        let mut args = args.into_iter();
        while command.has_subcommands()
            && let Some(arg) = args.next()
        {
            let word = arg.to_string_lossy().into_owned();
            if word.starts_with('-') {
                rest.push(arg);
                if word == "--" {
                    break;
                }
                rest.extend(takes_next_arg(&word, &flags).then(|| args.next()).flatten());
            } else if word.is_empty() {
                // As in cobra, an empty argument, such as a quoted unset variable, is not treated as a subcommand.
            } else if word == "help" && commands.is_empty() {
                rest.push("--help".into());
            } else if let Some(subcommand) = find_subcommand(command, &word) {
                commands.push(subcommand.get_name().to_owned());
                flags.extend(subcommand.get_arguments());
                command = subcommand;
            } else {
                unknown = Some(word);
                break;
            }
        }
        rest.extend(args);
        Self { root: adapt_root(root, commands.first()), commands, rest, unknown }
    }

    /// Removes all global flags except `kept`, with their values. Returns whether any were removed.
    pub(crate) fn drop_global_flags(&mut self, kept: &str) -> bool {
        let flags: Vec<_> = self.root.get_arguments().filter(|flag| flag.get_id() != kept).collect();
        let (mut args, mut has_dropped) = (std::mem::take(&mut self.rest).into_iter(), false);
        while let Some(arg) = args.next() {
            let word = arg.to_string_lossy().into_owned();
            if flags.iter().any(|flag| matches_flag(flag, &word)) {
                has_dropped = true;
                if takes_next_arg(&word, &flags) {
                    args.next();
                }
            } else {
                self.rest.push(arg);
                if word == "--" {
                    break;
                }
            }
        }
        self.rest.extend(args);
        has_dropped
    }

    /// Prepares to parse a subcommand that uses no global flags. The global flags then ignore their environment
    /// variables, and no longer require other flags.
    pub(crate) fn ignoring_global_flags(self) -> Self {
        let ignore = |flag: Arg| flag.env(None).requires(Resettable::<clap::Id>::Reset);
        let root = self.root.mut_args(ignore).mut_subcommands(|command| {
            command.mut_args(|flag| if flag.is_global_set() { ignore(flag) } else { flag })
        });
        Self { root, ..self }
    }

    /// Parses the command line. For `--help` or invalid arguments, prints the help or the error, and returns the exit
    /// code as `Err`.
    pub(crate) fn parse<T: Parser>(mut self) -> Result<(T, ArgMatches), ExitCode> {
        let name = [&[self.root.get_name().to_owned()], &self.commands[..]].concat().join(" ");
        let fail =
            |text: String| terminal::print_error(&format!("Error: {text}\nRun '{name} --help' for usage."));
        if let Some(word) = &self.unknown {
            let text = format!("unknown command {word:?} for {name:?}");
            // For an unknown nested subcommand, cobra prints the help and succeeds. A script with `etcdutl snapshot save`
            // or a mistyped `auth enable` would then report success without having done anything.
            let suggestion = if self.commands.is_empty() { self.suggestion(word) } else { String::new() };
            return Err(fail(text + &suggestion));
        }
        let parsed = self.matches().and_then(|matches| Ok((T::from_arg_matches(&matches)?, matches)));
        parsed.map_err(|error| match error.kind() {
            ErrorKind::DisplayHelp => terminal::print(&error.render().to_string()),
            ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                self.rest = vec!["--help".into()];
                terminal::print(&self.matches().err().unwrap_or(error).render().to_string())
            }
            _ => fail(self.describe(&error)),
        })
    }

    /// Runs clap on the command line, without printing help or errors.
    pub(crate) fn matches(&mut self) -> Result<ArgMatches, clap::Error> {
        let name = self.root.get_name().to_owned();
        let words = std::iter::once(&name).chain(&self.commands).map(OsString::from);
        self.root.try_get_matches_from_mut(words.chain(self.rest.iter().cloned()))
    }

    fn suggestion(&self, word: &str) -> String {
        let names = self.root.get_subcommands().map(Command::get_name);
        let nearest = names.map(|name| (strsim::levenshtein(word, name), name)).min();
        let nearest = nearest.filter(|(distance, _)| *distance <= 2);
        nearest.map(|(_, name)| format!("\nDid you mean {name:?}?")).unwrap_or_default()
    }

    /// Returns pflag's message for a clap error.
    pub(crate) fn describe(&self, error: &clap::Error) -> String {
        let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
        let (flag, value) = (context(ContextKind::InvalidArg), context(ContextKind::InvalidValue));
        let flag = flag.split([' ', '[', '=']).next().unwrap_or_default();
        match (error.kind(), std::error::Error::source(error)) {
            (ErrorKind::UnknownArgument, _) if flag.starts_with("--") => format!("unknown flag: {flag}"),
            (ErrorKind::UnknownArgument, _) if flag.starts_with('-') => {
                let is_match = |word: &&OsString| word.as_encoded_bytes().starts_with(flag.as_bytes());
                let word = self.rest.iter().find(is_match).map_or(flag.as_ref(), OsString::as_os_str);
                format!("unknown shorthand flag: '{}' in {}", &flag[1..], word.display())
            }
            (ErrorKind::InvalidValue, _) if value.is_empty() && flag.starts_with('-') => {
                format!("flag needs an argument: {flag}")
            }
            (ErrorKind::ValueValidation, Some(cause)) => {
                let root_flag = self
                    .root
                    .get_arguments()
                    .find(|root_flag| root_flag.get_long() == flag.strip_prefix("--"));
                let has_value =
                    |name: &&OsStr| std::env::var_os(name).is_some_and(|env_value| env_value == *value);
                let variable = root_flag.and_then(Arg::get_env).filter(has_value);
                let origin = variable.map(|name| format!(" (from {})", name.display())).unwrap_or_default();
                format!("invalid argument {value:?} for {flag:?} flag: {cause}{origin}")
            }
            _ => {
                let text = error.render().to_string();
                let first = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
                first.split_whitespace().collect::<Vec<_>>().join(" ")
            }
        }
    }
}

fn find_subcommand<'a>(command: &'a Command, word: &str) -> Option<&'a Command> {
    let mut longer = command.get_subcommands().filter(|command| command.get_name().starts_with(word));
    command.find_subcommand(word).or_else(|| longer.next().filter(|_| longer.next().is_none()))
}

/// Checks whether the flag in `word` takes the next argument as its value. A flag that is not in `flags`, such as one
/// of a later subcommand, is assumed to take a value.
fn takes_next_arg(word: &str, flags: &[&Arg]) -> bool {
    let is_match = |flag: &&Arg| matches_flag(flag, word);
    let is_switch =
        matches!(word, "-h" | "--help") || flags.iter().copied().find(is_match).is_some_and(is_switch);
    let has_value = word.contains('=') || (!word.starts_with("--") && word.len() != 2);
    !is_switch && !has_value
}

/// Checks whether `word` is the long or short form of `flag`, with or without an attached value.
fn matches_flag(flag: &Arg, word: &str) -> bool {
    match word.strip_prefix("--") {
        Some(long) => flag.get_long() == long.split('=').next(),
        None => {
            word.strip_prefix('-').zip(flag.get_short()).is_some_and(|(rest, short)| rest.starts_with(short))
        }
    }
}

fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
        || flag.get_value_parser().type_id() == TypeId::of::<bool>()
}

/// Adapts `root` and its subcommand `selected`, or all subcommands if none is selected. Only these get the flags of
/// `root`. If the flags were global in `root`, clap would copy them into every subcommand, which takes a quarter of a
/// short command's instructions.
fn adapt_root(root: Command, selected: Option<&String>) -> Command {
    let root = adapt(root);
    let globals: Vec<_> = root.get_arguments().map(|flag| flag.clone().global(true)).collect();
    root.mut_subcommands(|command| {
        if selected.is_some_and(|name| name != command.get_name()) {
            return command;
        }
        adapt_tree(command).args(&globals)
    })
}

fn adapt_tree(command: Command) -> Command {
    adapt(command).mut_subcommands(adapt_tree)
}

fn adapt(command: Command) -> Command {
    let ignores_words = !command.has_subcommands() && command.get_positionals().next().is_none();
    let command = command.args_override_self(true).disable_help_subcommand(true);
    // All flags are passed after the last subcommand, so only that subcommand can check whether a flag's required
    // companion is present.
    let command = command.subcommand_negates_reqs(true);
    let command = command.mut_args(adapt_flag);
    let words = Arg::new("ignored").action(ArgAction::Append).value_parser(OsStringValueParser::new());
    if ignores_words { command.arg(words.hide(true)) } else { command }
}

fn adapt_flag(flag: Arg) -> Arg {
    let kind = flag.get_value_parser().type_id();
    if flag.is_positional() {
        flag
    } else if is_switch(&flag) {
        let is_off = flag.get_default_values().is_empty();
        let flag = if is_off { flag.default_value("false").hide_default_value(true) } else { flag };
        let flag = flag.action(ArgAction::Set).num_args(0..=1).require_equals(true);
        flag.default_missing_value("true").value_name("BOOL").value_parser(go::parse_bool)
    } else if kind == TypeId::of::<i64>() {
        flag.allow_hyphen_values(true).value_parser(go::parse_literal)
    } else if kind == TypeId::of::<PathBuf>() {
        // clap's default path parser rejects an empty value, but pflag accepts one.
        flag.allow_hyphen_values(true).value_parser(OsStringValueParser::new().map(PathBuf::from))
    } else {
        flag.allow_hyphen_values(true)
    }
}
