//! Runs a tool's future on the calling thread.

use std::fmt::Display;
use std::io;
use std::process::ExitCode;

use tokio::task::LocalSet;

use crate::tools::terminal;

/// Runs the future of `decklog NAME` to completion. An error is printed as one line, and results in exit code 1.
pub(crate) fn run<E: Display>(name: &str, work: impl Future<Output = Result<ExitCode, E>>) -> ExitCode {
    match block_on(work) {
        Ok(Ok(code)) => code,
        Ok(Err(error)) => terminal::print_error(&format!("decklog {name}: {error}")),
        Err(error) => terminal::print_error(&format!("decklog {name}: cannot start: {error}")),
    }
}

/// Runs a future to completion, for tools that report errors themselves. The future may use `spawn_local`. Tasks that
/// it leaves running, such as a DNS lookup that timed out, are not awaited.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    // Box the future because it is large, and each wrapping future would otherwise put another copy on the stack.
    let work = Box::pin(work);
    crate::backup::block_on(async { LocalSet::new().run_until(work).await })
}
