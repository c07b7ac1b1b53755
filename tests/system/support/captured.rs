//! A process whose output is captured while it runs. A test can wait for a part of the output, with a deadline.

use std::io::{Read, Write};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::support::server::Process;

/// A process and its output so far.
pub struct CapturedProcess {
    process: Process,
    stdin: Option<ChildStdin>,
    stdout: Arc<Stream>,
    stderr: Arc<Stream>,
}

/// The output and exit code of a process that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Output {
    /// `None` after a signal ended the process.
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

impl Output {
    pub fn stderr_text(&self) -> String {
        String::from_utf8_lossy(&self.stderr).into_owned()
    }

    pub fn stdout_text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }
}

#[derive(Default)]
struct Stream {
    written: Mutex<Written>,
    changed: Condvar,
}

#[derive(Default)]
struct Written {
    bytes: Vec<u8>,
    closed: bool,
}

impl CapturedProcess {
    /// Starts the process. Its stdin stays open.
    pub fn spawn(command: &mut Command) -> Self {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
        let stdin = child.stdin.take();
        let stdout = capture(child.stdout.take().expect("stdout is piped"));
        let stderr = capture(child.stderr.take().expect("stderr is piped"));
        Self { process: Process(child), stdin, stdout, stderr }
    }

    /// Runs a command to completion with `input` on stdin.
    ///
    /// # Errors
    /// Returns the output so far when the process has not ended within `limit`.
    pub fn run(command: &mut Command, input: &str, limit: Duration) -> Result<Output, String> {
        let mut running = Self::spawn(command);
        running.write(input);
        running.end(limit)
    }

    /// Writes to stdin. A process that has ended or does not read is no error.
    pub fn write(&mut self, input: &str) {
        if let Some(stdin) = &mut self.stdin
            && stdin.write_all(input.as_bytes()).and_then(|()| stdin.flush()).is_err()
        {
            self.stdin = None;
        }
    }

    /// Sends a signal, such as `INT`.
    pub fn signal(&self, name: &str) {
        self.process.signal(name);
    }

    /// Waits for `count` lines on stdout and returns all of stdout.
    ///
    /// # Errors
    /// Returns the output so far when `limit` passes or the process ends first.
    pub fn wait_for_lines(&self, count: usize, limit: Duration) -> Result<Vec<u8>, String> {
        let has_enough = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == b'\n').count() >= count;
        self.stdout.wait(limit, |written| has_enough(&written.bytes) || written.closed);
        let bytes = self.stdout.bytes();
        if has_enough(&bytes) {
            Ok(bytes)
        } else {
            Err(format!("stdout has fewer than {count} lines; {}", self.output_so_far()))
        }
    }

    /// Waits for `text` on stderr and returns all of stderr.
    ///
    /// # Errors
    /// Returns the output so far when `limit` passes or the process ends first.
    pub fn wait_for_stderr(&self, text: &str, limit: Duration) -> Result<String, String> {
        let has_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(text);
        self.stderr.wait(limit, |written| has_text(&written.bytes) || written.closed);
        let bytes = self.stderr.bytes();
        if !has_text(&bytes) {
            return Err(format!("stderr lacks {text:?}; {}", self.output_so_far()));
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Closes stdin and waits for the process to end.
    ///
    /// # Errors
    /// Returns the output so far when the process has not ended within `limit`.
    pub fn end(mut self, limit: Duration) -> Result<Output, String> {
        self.stdin = None;
        self.wait_for_end(limit)
    }

    /// Waits for the process to exit while stdin stays open, for tests in which a signal must stop it rather than the
    /// end of its input.
    ///
    /// # Errors
    /// Returns the output so far when the process has not ended within `limit`.
    pub fn wait_for_end(mut self, limit: Duration) -> Result<Output, String> {
        let deadline = Instant::now() + limit;
        for stream in [&self.stdout, &self.stderr] {
            stream.wait(deadline.saturating_duration_since(Instant::now()), |written| written.closed);
            if !stream.written.lock().closed {
                return Err(format!("the process has not ended; {}", self.output_so_far()));
            }
        }
        let status = self.process.0.wait().expect("a child of this process");
        Ok(Output { code: status.code(), stdout: self.stdout.bytes(), stderr: self.stderr.bytes() })
    }

    /// The output so far, for a failure message.
    pub fn output_so_far(&self) -> String {
        let text = |stream: &Stream| String::from_utf8_lossy(&stream.bytes()).into_owned();
        format!("stdout: {:?}, stderr: {:?}", text(&self.stdout), text(&self.stderr))
    }
}

impl Stream {
    fn wait(&self, limit: Duration, done: impl Fn(&Written) -> bool) {
        let mut written = self.written.lock();
        self.changed.wait_while_for(&mut written, |written| !done(written), limit);
    }

    fn bytes(&self) -> Vec<u8> {
        self.written.lock().bytes.clone()
    }
}

fn capture(mut source: impl Read + Send + 'static) -> Arc<Stream> {
    let stream = Arc::new(Stream::default());
    let shared = stream.clone();
    thread::spawn(move || {
        let mut buffer = [0; 4096];
        loop {
            let length = source.read(&mut buffer).unwrap_or(0);
            let mut written = shared.written.lock();
            written.bytes.extend_from_slice(&buffer[..length]);
            written.closed = length == 0;
            shared.changed.notify_all();
            if length == 0 {
                return;
            }
        }
    });
    stream
}
