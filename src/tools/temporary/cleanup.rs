//! Removes temporary directories when a signal terminates the command. They hold decrypted data, and each interrupted
//! run would otherwise leave another copy.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::task::Poll;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use crate::base::system;
use crate::tools::terminal;

const SIGNALS: [SignalKind; 4] =
    [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()];
/// How many times the removal of a temporary directory is tried. After a signal, the command keeps writing, so new
/// files can appear during a removal.
const REMOVAL_ATTEMPTS: usize = 100;

/// The directories to remove on a signal, or `None` until the signal thread has started. After a signal, that thread
/// holds this lock until the process exits, so the command can report neither success nor the errors that the removal
/// causes.
static PATHS: Mutex<Option<Vec<PathBuf>>> = Mutex::new(None);
/// The child process that uses the temporary files, while it is running.
static CHILD: Mutex<Option<Pid>> = Mutex::new(None);

/// Owns a private directory, and removes it on drop or when a signal terminates the process.
pub(crate) struct CleanupGuard(PathBuf);

impl CleanupGuard {
    pub(super) fn create(path: PathBuf) -> io::Result<Self> {
        let mut paths = PATHS.lock();
        if paths.is_none() {
            start_signal_thread()?;
        }
        let paths = paths.get_or_insert_default();
        fs::DirBuilder::new().mode(0o700).create(&path)?;
        paths.push(path.clone());
        Ok(Self(path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Spawns a child process that is also terminated if this process gets a signal. The returned closure waits for the
    /// child to exit.
    pub fn spawn_child(command: &mut Command) -> io::Result<impl FnOnce() -> io::Result<ExitStatus> + use<>> {
        let _no_signal_meanwhile = PATHS.lock();
        let mut child = command.spawn()?;
        *CHILD.lock() = Some(Pid::from_child(&child));
        Ok(move || child.wait().inspect(|_| *CHILD.lock() = None))
    }

    /// Sends SIGTERM to the process from `spawn_child`, if it is still running. The child is a client of a temporary
    /// server, and could otherwise wait forever after that server stops.
    pub fn terminate_child() {
        if let Some(child) = CHILD.lock().take() {
            // Ignore errors, because the child may have just exited.
            kill_process(child, Signal::TERM).unwrap_or_default();
        }
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        remove_or_report(&self.0);
        if let Some(paths) = PATHS.lock().as_mut() {
            paths.retain(|path| *path != self.0);
        }
    }
}

fn start_signal_thread() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut signals = Vec::new();
    // Skip signals that the process ignores, because installing a handler would defeat `nohup`.
    for kind in SIGNALS.into_iter().filter(|kind| !system::ignores_signal(kind.as_raw_value())) {
        let _context = runtime.enter();
        signals.push((kind, signal(kind)?));
    }
    let first = std::future::poll_fn(move |context| {
        let arrived = signals
            .iter_mut()
            .find_map(|(kind, signal)| signal.poll_recv(context).is_ready().then_some(*kind));
        arrived.map_or(Poll::Pending, Poll::Ready)
    });
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || clean_up_and_exit(runtime.block_on(first)))?;
    Ok(())
}

fn clean_up_and_exit(kind: SignalKind) {
    let paths = PATHS.lock();
    CleanupGuard::terminate_child();
    paths.iter().flatten().for_each(|path| remove_or_report(path));
    terminal::restore_echo();
    // Use the exit code that shells report for a process killed by this signal.
    std::process::exit(128 + kind.as_raw_value());
}

fn remove_or_report(path: &Path) {
    if let Err(error) = remove(path) {
        terminal::print_stderr(&format!("decklog: cannot remove the unfinished {}: {error}", path.display()));
    }
}

fn remove(path: &Path) -> io::Result<()> {
    for _ in 0..REMOVAL_ATTEMPTS {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() == ErrorKind::NotFound && !path.exists() => return Ok(()),
            Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => {
                return Err(error);
            }
            _ => {}
        }
    }
    Err(ErrorKind::DirectoryNotEmpty.into())
}
