//! `ETCDCTL_API=2 etcdctl`: the key commands of the v2 API, with the output and exit codes of etcdctl 3.5.

mod arguments;
mod endpoints;
mod output;

use std::ffi::OsString;
use std::io::{self, Read};
use std::process::ExitCode;

use clap::Parser;
use clap::error::ContextKind;
use http::Method;
use tokio::signal::unix::SignalKind;

use crate::base::version::ETCD_VERSION;
use crate::tools::{runtime, terminal};
use arguments::{KeyCommand, V2Arguments, V2Format};
use endpoints::{KeyCall, V2Endpoints};
use output::{KeyResponse, V2Failure};

const NO_BACKUP: &str = "Error: Decklog does not support \"etcdctl backup\". Use \"ETCDCTL_API=3 etcdctl \
                         snapshot save FILE\", which also saves v2 API keys.";

/// Runs the v2 etcdctl with the arguments that follow the binary's name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    let arguments = match V2Arguments::try_parse_from(args) {
        Ok(arguments) => arguments,
        Err(error)
            if error.get(ContextKind::InvalidSubcommand).is_some_and(|word| word.to_string() == "backup") =>
        {
            return terminal::print_error(NO_BACKUP);
        }
        Err(error) if error.use_stderr() => return terminal::print_error(error.to_string().trim_end()),
        Err(help) => return terminal::print(&help.to_string()),
    };
    let Some(command) = arguments.command.as_ref().filter(|_| !arguments.version) else {
        return terminal::print(&match arguments.version {
            true => format!("etcdctl version: {ETCD_VERSION}\nAPI version: 2\n"),
            false => <V2Arguments as clap::CommandFactory>::command().render_help().to_string(),
        });
    };
    let outcome = runtime::block_on(execute(&arguments, command)).map_err(V2Failure::plain).flatten();
    outcome.unwrap_or_else(|failure| failure.report())
}

async fn execute(arguments: &V2Arguments, command: &KeyCommand) -> Result<ExitCode, V2Failure> {
    let mut endpoints = V2Endpoints::from_arguments(arguments)?;
    if !arguments.no_sync {
        endpoints.sync().await?;
    }
    let (call, format) = (build_call(command)?, arguments.output);
    if let KeyCommand::Watch { forever, recursive, after_index, .. } = *command {
        let mut interrupt = terminal::handle_signal(SignalKind::interrupt()).map_err(V2Failure::plain)?;
        let since = if after_index == 0 { 0 } else { after_index.saturating_add(1) };
        let print = |event: &KeyResponse| {
            let title = if recursive { event.title() } else { String::new() };
            let printed = terminal::print(&(title + &event.text(format)));
            (!forever || printed != ExitCode::SUCCESS).then_some(printed)
        };
        return tokio::select! {
            _ = interrupt.recv() => Ok(ExitCode::SUCCESS),
            ended = watch(&endpoints, call, since, print) => ended,
        };
    }
    let response = endpoints.call(&call).await?;
    let is_simple = format == V2Format::Simple;
    Ok(match command {
        KeyCommand::Get { .. } if response.node.dir => {
            terminal::print_error(&format!("{}: is a directory", response.node.key))
        }
        KeyCommand::Ls { slash, .. } if is_simple => {
            terminal::print(&response.listing(if *slash { "/" } else { "" }))
        }
        KeyCommand::Mkdir(_) | KeyCommand::Setdir(_) | KeyCommand::Updatedir(_) if is_simple => {
            ExitCode::SUCCESS
        }
        KeyCommand::Rm { .. } | KeyCommand::Rmdir { .. } if is_simple && response.node.dir => {
            ExitCode::SUCCESS
        }
        _ => terminal::print(&response.text(format)),
    })
}

/// Watches from the index `since`, and passes each event to `print` until that returns an exit code. Events for
/// directories are skipped.
async fn watch(
    endpoints: &V2Endpoints,
    call: KeyCall,
    mut since: u64,
    print: impl Fn(&KeyResponse) -> Option<ExitCode>,
) -> Result<ExitCode, V2Failure> {
    loop {
        let Some(event) = endpoints.wait(&call.clone().number("waitIndex", since)).await? else { continue };
        since = event.node.modified_index.saturating_add(1);
        if !event.node.dir
            && let Some(code) = print(&event)
        {
            return Ok(code);
        }
    }
}

fn build_call(command: &KeyCommand) -> Result<KeyCall, V2Failure> {
    let to = |method, key: &Option<String>| {
        key.as_deref().map(|key| KeyCall::new(method, key)).ok_or(V2Failure::Missing("key"))
    };
    let file = |method, file: &arguments::FileArguments| {
        Ok::<_, V2Failure>(
            to(method, &file.key)?
                .with("value", &value_or_stdin(file.value.as_deref())?)
                .number("ttl", file.ttl),
        )
    };
    let directory = |directory: &arguments::DirectoryArguments| {
        Ok::<_, V2Failure>(to(Method::PUT, &directory.key)?.flag("dir", true).number("ttl", directory.ttl))
    };
    Ok(match command {
        KeyCommand::Set { given, swap_with_value, swap_with_index } => {
            file(Method::PUT, given)?.expecting(swap_with_value, *swap_with_index)
        }
        KeyCommand::Mk { given, in_order: true } => file(Method::POST, given)?,
        KeyCommand::Mk { given, in_order: false } => file(Method::PUT, given)?.with("prevExist", "false"),
        KeyCommand::Update(given) => file(Method::PUT, given)?.with("prevExist", "true"),
        KeyCommand::Mkdir(given) => directory(given)?.with("prevExist", "false"),
        KeyCommand::Setdir(given) => directory(given)?,
        KeyCommand::Updatedir(given) => directory(given)?.with("prevExist", "true"),
        KeyCommand::Get { key, sort, quorum } => {
            to(Method::GET, key)?.flag("sorted", *sort).flag("quorum", *quorum)
        }
        KeyCommand::Ls { key, sort, quorum, recursive, .. } => KeyCall::new(Method::GET, key)
            .flag("sorted", *sort)
            .flag("quorum", *quorum)
            .flag("recursive", *recursive),
        KeyCommand::Rm { key, dir, recursive, with_value, with_index } => to(Method::DELETE, key)?
            .flag("dir", *dir)
            .flag("recursive", *recursive)
            .expecting(with_value, *with_index),
        KeyCommand::Rmdir { key } => to(Method::DELETE, key)?.flag("dir", true),
        KeyCommand::Watch { key, recursive, .. } => {
            to(Method::GET, key)?.flag("wait", true).flag("recursive", *recursive)
        }
    })
}

/// Returns the value given on the command line, or reads it from standard input if there is none.
fn value_or_stdin(value: Option<&str>) -> Result<String, V2Failure> {
    if let Some(value) = value {
        return Ok(value.to_owned());
    }
    let mut bytes = Vec::new();
    match io::stdin().read_to_end(&mut bytes).map_err(V2Failure::plain)? {
        0 => Err(V2Failure::Missing("value")),
        _ => Ok(String::from_utf8_lossy(&bytes).into_owned()),
    }
}
