//! The `decklog` binary. It runs the tool that its name or arguments select, and otherwise the server.

use std::path::PathBuf;
use std::process::ExitCode;

use decklog::internal::config::Invocation;
use decklog::internal::{print, run_tool, server, telemetry};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let mut args = std::env::args_os();
    let binary = PathBuf::from(args.next().unwrap_or_default());
    let args: Vec<_> = args.collect();
    if let Some(code) = run_tool(&binary, &args) {
        return code;
    }
    let env: Vec<_> = std::env::vars_os().collect();
    match server::configure(&binary, &args, &env) {
        Ok(Invocation::Print(text)) => print(&text),
        Ok(Invocation::Serve(config)) => server::run(*config),
        Err(error) => {
            telemetry::print_exit_reason(&format!("decklog: {error}"));
            ExitCode::FAILURE
        }
    }
}
