//! Standard output. A long result is printed while it is being rendered, so that its text is never in memory as a whole.

use std::io::{self, ErrorKind, Write};

use super::failure::{CtlResult, Exit, FAILED};

/// The number of rendered bytes at which they are printed. It matches the capacity of a pipe on Linux.
const FULL_BYTES: usize = 64 << 10;

/// The output of one result. After a failure, nothing more of it is printed.
#[derive(Default)]
pub(super) struct Output {
    /// The bytes that have been rendered, but not printed yet.
    pub(super) bytes: Vec<u8>,
    failure: Option<Exit>,
}

impl Output {
    /// Records a failure for `flush` to return, unless there is an earlier one.
    pub(super) fn fail(&mut self, failure: Exit) {
        self.failure.get_or_insert(failure);
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes.len() >= FULL_BYTES
    }

    pub(super) fn print_if_full(&mut self) {
        if self.is_full() {
            self.failure = self.flush().err();
        }
    }

    /// Prints the remaining bytes, or returns the first failure.
    pub(super) fn flush(&mut self) -> CtlResult {
        let printed = self.failure.take().map_or_else(|| print(&self.bytes), Err);
        self.bytes.clear();
        printed
    }
}

/// Writes bytes to standard output. If the reader has closed the pipe, as `head` does, the command exits silently with
/// code 0.
pub(super) fn print(bytes: impl AsRef<[u8]>) -> CtlResult {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes.as_ref()).and_then(|()| stdout.flush()).map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Exit::quiet(0),
        _ => Exit::new(FAILED, format!("cannot print: {error}")),
    })
}
