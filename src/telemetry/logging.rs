//! The server's log output, in etcd's JSON format or in a console format. A thread that logs never waits for an output,
//! and a failed output never stops the server.

mod journal;
mod line;
mod output;
mod queue;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::config::{LogConfig, RotationConfig};
use journal::Journal;
use line::LineFormat;

pub(crate) use line::Origin;
pub(crate) use output::{FileAccess, LogFile, LogOutput};
pub use queue::dropped_lines;
pub(crate) use queue::{LineQueue, LossReport};

/// How long an exiting process waits for an output to write its last lines.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(2);
const STDERR: &str = "stderr";

/// The queue of each output, by its name in `--log-outputs`. All servers in one process share the outputs of the first
/// server.
static OUTPUTS: OnceLock<BTreeMap<String, Arc<LineQueue>>> = OnceLock::new();

/// The thread that is terminating the process, if any. Only that thread may still log. This lock is also held while a
/// line is queued, so that all outputs get the lines in the same order.
static EXITING_THREAD: Mutex<Option<ThreadId>> = Mutex::new(None);

/// Why logging cannot start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot open the log file {path} in --log-outputs: {source}")]
    File { path: String, source: io::Error },
    #[error(
        "cannot reach systemd's journal at {socket}: {0}; change --log-outputs, for example to stderr",
        socket = journal::SOCKET
    )]
    Journal(io::Error),
    #[error("cannot start the logging thread: {0}")]
    Thread(io::Error),
}

/// Starts logging. With `rotation`, log files are rotated. A second call in the same process has no effect.
///
/// # Errors
/// When an output cannot be opened.
pub fn begin(config: &LogConfig, rotation: Option<RotationConfig>) -> Result<(), Error> {
    if OUTPUTS.get().is_some() {
        return Ok(());
    }
    let format = if config.json { LineFormat::Json } else { LineFormat::Console };
    // An output that is listed twice gets each line only once. `default` means stderr, even under systemd.
    let names = config.outputs.iter().map(|name| if name == "default" { STDERR } else { name });
    let mut names: BTreeSet<&str> = names.collect();
    if names.is_empty() {
        names.insert(STDERR);
    }
    let mut outputs = BTreeMap::new();
    for name in names {
        outputs.insert(name.to_owned(), open(name, rotation)?.start(format).map_err(Error::Thread)?);
    }
    let level = match config.level.as_str() {
        "debug" => LevelFilter::DEBUG,
        "warn" => LevelFilter::WARN,
        "error" | "dpanic" | "panic" | "fatal" => LevelFilter::ERROR,
        _ => LevelFilter::INFO,
    };
    // Silence the S3 library except at debug level. It logs every retry, and the backup already reports those failures
    // at a limited rate.
    let s3_level = if level == LevelFilter::DEBUG { level } else { LevelFilter::OFF };
    let filter = Targets::new().with_default(level).with_target("object_store", s3_level);
    let logger = Logger { format, outputs: OUTPUTS.get_or_init(|| outputs) };
    let subscriber = tracing_subscriber::registry().with(filter).with(logger);
    if let Err(error) = tracing::subscriber::set_global_default(subscriber) {
        tracing::debug!(%error, "this process already has a logger");
    }
    Ok(())
}

/// Waits until all queued lines are written, unless an output fails or is too slow. Call this before the process exits.
pub fn finish() {
    let deadline = Instant::now() + LAST_LINES_TIMEOUT;
    for output in OUTPUTS.get().into_iter().flat_map(BTreeMap::values) {
        output.finish(deadline);
    }
}

/// Drops all further log lines from other threads. Those threads keep running until the process exits, and their
/// follow-up errors would bury the cause of the exit.
pub(crate) fn silence_other_threads() {
    *EXITING_THREAD.lock() = Some(thread::current().id());
}

/// Prints the reason why the process exits as the last line on stderr. Works even if logging has not started.
pub fn print_exit_reason(text: &str) {
    silence_other_threads();
    let line = line::escape(text) + "\n";
    let origin = Origin { level: Level::ERROR, module: module_path!(), line: line!() };
    if let Some(stderr) = OUTPUTS.get().and_then(|outputs| outputs.get(STDERR)) {
        stderr.push(origin, &line);
        return finish();
    }
    match LogOutput::Stderr(io::stderr()).start(LineFormat::Console) {
        Ok(stderr) => {
            stderr.push(origin, &line);
            finish();
            stderr.finish(Instant::now() + LAST_LINES_TIMEOUT);
        }
        // The output thread could not start, so write directly. A write error cannot be reported anywhere.
        Err(_no_thread) => io::stderr().write_all(line.as_bytes()).unwrap_or_default(),
    }
}

fn open(name: &str, rotation: Option<RotationConfig>) -> Result<LogOutput, Error> {
    match name {
        STDERR => Ok(LogOutput::Stderr(io::stderr())),
        "stdout" => Ok(LogOutput::Stdout(io::stdout())),
        "systemd/journal" => Journal::open().map(LogOutput::Journal).map_err(Error::Journal),
        name => {
            let path = Path::new(name.strip_prefix("file://").unwrap_or(name));
            let file = LogFile::open(path, FileAccess::Standard, rotation);
            file.map(LogOutput::File).map_err(|source| Error::File { path: name.to_owned(), source })
        }
    }
}

/// A tracing layer that formats each event and queues the line for every output.
struct Logger {
    format: LineFormat,
    outputs: &'static BTreeMap<String, Arc<LineQueue>>,
}

impl<S: Subscriber> Layer<S> for Logger {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let line = metadata.line().unwrap_or(0);
        let origin = Origin { level: *metadata.level(), module: metadata.target(), line };
        let line = self.format.event(origin, event);
        let exiting_thread = EXITING_THREAD.lock();
        if exiting_thread.is_some_and(|exiting| exiting != thread::current().id()) {
            return;
        }
        for output in self.outputs.values() {
            output.push(origin, &line);
        }
    }
}
