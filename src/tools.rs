//! The command-line tools, which are all commands other than the server, and the dispatch to them.

mod backup;
pub mod bench;
mod convert;
mod ctl;
mod ctl_v2;
mod doctor;
mod encryption;
mod go;
pub mod health;
mod help;
mod help_text;
mod host_certificates;
pub mod inspect;
mod listener;
mod migration;
mod output;
mod pflag;
mod proxy;
mod rescue;
mod resize;
mod runtime;
pub(crate) mod scrape;
mod shell;
pub(crate) mod snapshot;
mod standby;
mod table;
mod temporary;
pub mod terminal;
mod ui_server;
mod usage;
mod utl;
mod variables;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::Path;
use std::process::ExitCode;

use crate::config::Tool;
use crate::net::client::tls_failure;

/// Runs the tool that the binary's name or its first argument selects. Returns `None` if the server should start
/// instead.
pub fn run_tool(binary: &Path, args: &[OsString]) -> Option<ExitCode> {
    // Only the prefix is compared, because the binary's name may end with a version, as in `etcdctl-3.7`.
    let name = binary.file_name().unwrap_or_default().as_encoded_bytes();
    let (word, rest) = match name.first_chunk() {
        Some(b"etcdctl") => ("ctl".as_ref(), args),
        Some(b"etcdutl") => ("utl".as_ref(), args),
        _ => args.split_first().map(|(first, rest)| (first.as_os_str(), rest))?,
    };
    let word = word.to_str()?;
    match Tool::named(word) {
        Some(tool) => {
            let code = run(tool, rest.to_vec());
            // After a TLS failure, the command line is printed again with suggested certificates. etcdctl's arguments
            // may be secret values, and scripts expect the output of upstream etcdctl, so `ctl` prints this only on a
            // terminal.
            let may_suggest = !matches!(tool, Tool::Ctl) || std::io::stderr().is_terminal();
            if code != ExitCode::SUCCESS && may_suggest && tls_failure::blocked_all_connections() {
                host_certificates::suggest(binary, args);
            }
            Some(code)
        }
        // etcd ignores `-v`, but a user who passes only this flag wants the version, not a running server.
        None if word == "-v" && rest.is_empty() => Some(run(Tool::Version, Vec::new())),
        None => help::suggest_command(word),
    }
}

/// Runs a tool, which parses `args` itself.
fn run(tool: Tool, args: Vec<OsString>) -> ExitCode {
    // `ctl` and the backup commands check their variables themselves, and the remaining tools read none.
    if matches!(
        tool,
        Tool::Bench
            | Tool::Doctor
            | Tool::Du
            | Tool::Health
            | Tool::Move
            | Tool::Resize
            | Tool::Snapshot
            | Tool::Top
            | Tool::Ui
    ) {
        variables::warn(&[variables::CONNECTION]);
    }
    match tool {
        Tool::Backup => backup::run(args),
        Tool::Bench => bench::run(args),
        Tool::Doctor => doctor::run(args),
        Tool::Du => usage::du(args),
        Tool::Export => convert::export(args),
        Tool::Ctl if std::env::var_os("ETCDCTL_API").is_some_and(|api| api == "2") => ctl_v2::run(args),
        Tool::Ctl => ctl::run(args),
        Tool::Gateway => proxy::gateway::run(args),
        Tool::GrpcProxy => proxy::grpc::run(args),
        Tool::Health => health::run(args),
        Tool::Help => help::run(&args, run),
        Tool::Import => convert::import(args),
        Tool::Inspect => inspect::run(args),
        Tool::Move => migration::run(args),
        Tool::Open => backup::open(args),
        Tool::Rescue => rescue::run(args),
        Tool::Resize => resize::run(args),
        Tool::Restore => backup::restore(args),
        Tool::Snapshot => snapshot::run(args),
        Tool::Top => usage::top(args),
        Tool::Ui => ui_server::run(args),
        Tool::Utl => utl::run(args),
        Tool::Version => help::version(args),
    }
}

#[cfg(test)]
mod golden_tests;
