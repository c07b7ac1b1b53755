//! Output of the command-line tools. An output that is closed or full causes no panic.

use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

/// Prints a result. A failed write is a failure, unless the reader has closed its pipe early, as `head` does.
pub fn print(text: &str) -> ExitCode {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            print_error(&format!("decklog: cannot print: {error}"))
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Prints a line on standard error, if that is possible, and returns the exit code of a failure.
pub fn print_error(line: &str) -> ExitCode {
    // There is no other place to report an error.
    io::stderr().write_all(format!("{line}\n").as_bytes()).unwrap_or_default();
    ExitCode::FAILURE
}
