//! The commands of the program other than the server, and the choice among them.

mod backup;
pub mod bench;
mod convert;
mod ctl;
mod ctl_v2;
mod go;
pub mod health;
pub mod inspect;
mod moving;
mod pflag;
mod resize;
pub(crate) mod snapshot;
mod table;
pub mod terminal;
mod ui_server;
mod usage;
mod utl;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::Parser;

/// Each tool parses its own arguments.
#[derive(Parser)]
#[command(no_binary_name = true)]
enum Tool {
    Backup,
    Bench,
    Du,
    Export,
    Ctl,
    Health,
    Import,
    Inspect,
    Move,
    Resize,
    Restore,
    Snapshot,
    Top,
    Ui,
    Utl,
}

/// Runs the tool that the name of the program or its first argument chooses. Returns `None` for the server.
pub fn run_tool(program: &Path, args: &[OsString]) -> Option<ExitCode> {
    // A name may end with a version, as in `etcdctl-3.7`.
    let name = program.file_name().unwrap_or_default().as_encoded_bytes();
    let (word, args) = match name.first_chunk() {
        Some(b"etcdctl") => ("ctl".as_ref(), args),
        Some(b"etcdutl") => ("utl".as_ref(), args),
        _ => args.split_first().map(|(first, rest)| (first.as_os_str(), rest))?,
    };
    let args = args.to_vec();
    Some(match Tool::try_parse_from([word]).ok()? {
        Tool::Backup => backup::run(args),
        Tool::Bench => bench::run(args),
        Tool::Du => usage::du(args),
        Tool::Export => convert::export(args),
        Tool::Ctl if std::env::var_os("ETCDCTL_API").is_some_and(|api| api == "2") => ctl_v2::run(args),
        Tool::Ctl => ctl::run(args),
        Tool::Health => health::run(args),
        Tool::Import => convert::import(args),
        Tool::Inspect => inspect::run(args),
        Tool::Move => moving::run(args),
        Tool::Resize => resize::run(args),
        Tool::Restore => backup::restore(args),
        Tool::Snapshot => snapshot::run(args),
        Tool::Top => usage::top(args),
        Tool::Ui => ui_server::run(args),
        Tool::Utl => utl::run(args),
    })
}
