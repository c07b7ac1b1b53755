//! Process-wide setup for the server: panics, huge pages, the open file limit, shutdown signals and systemd
//! notification.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::base::{system, systemd};

/// Makes every uncaught panic abort the process immediately, because its state may be inconsistent. `print_exit_reason`
/// is called with the panic message first.
pub fn abort_on_panic(print_exit_reason: fn(&str)) {
    std::panic::set_hook(Box::new(move |panic| {
        if crate::storage::panics_are_caught_here() {
            return;
        }
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("unnamed");
        let panic = panic.to_string().replace('\n', " ");
        tracing::error!(thread = name, "{panic}");
        print_exit_reason(&format!("decklog: thread {name}: {panic}"));
        std::process::abort();
    }));
}

/// Disables transparent huge pages. With them, touching one byte makes 2 MiB resident, and an idle server takes 50 MB
/// instead of 26 MB.
pub fn use_small_pages() {
    if let Err(error) = system::disable_huge_pages() {
        tracing::debug!(%error, "cannot disable huge pages");
    }
}

/// The lowest usable open file limit. Below it, the tokio runtime that waits for signals panics.
const MIN_OPEN_FILES: usize = 8;
/// The open file limit to request if the system reports no hard limit. That happens only on macOS, which may reject
/// values above its `OPEN_MAX`.
const MACOS_MAX_OPEN_FILES: u64 = 10_240;

/// Raises the open file limit to the hard limit, and returns the result. Many systems default to 1024, and every
/// connection needs a file descriptor.
///
/// # Errors
/// If the limit is too low to start the server.
pub fn use_all_files() -> std::io::Result<usize> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(MACOS_MAX_OPEN_FILES);
    if current.is_some_and(|current| current < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    max_open_files()
}

/// Returns the current open file limit. Fails if it is too low to start the server.
pub(crate) fn max_open_files() -> std::io::Result<usize> {
    let limit = getrlimit(Resource::Nofile).current;
    let limit = limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    if limit < MIN_OPEN_FILES { Err(rustix::io::Errno::MFILE.into()) } else { Ok(limit) }
}

/// The signals that shut the server down. Once `listen` has been called, they no longer terminate the process directly.
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    /// # Errors
    /// If the system refuses a signal handler.
    pub fn listen() -> std::io::Result<Self> {
        let (terminate, interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        Ok(Self { terminate, interrupt })
    }

    /// Waits for SIGTERM or SIGINT, and returns its name. A signal that arrived between `listen` and this call also
    /// counts.
    pub async fn wait(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Restarts the server with `exec`, keeping the arguments and the process ID. This frees all threads, files and memory,
/// without a supervisor seeing an exit. Returns only on an error.
pub fn start_again() -> std::io::Error {
    use std::os::unix::process::CommandExt;
    // An upgrade may have replaced the binary, so that its path no longer resolves. In that case, fall back to the path
    // of the running executable.
    let binary = std::env::current_exe().ok().filter(|path| path.exists());
    let mut args = std::env::args_os();
    let mut command = std::process::Command::new(binary.unwrap_or_else(system::running_binary));
    command.arg0(args.next().unwrap_or_default()).args(args).exec()
}

/// Notifies systemd that the server is ready. `socket` is the value of `NOTIFY_SOCKET`; if it is `None`, nothing is
/// sent.
pub fn notify_ready(socket: Option<&str>) {
    let Some(path) = socket else {
        return;
    };
    if let Err(error) = systemd::notify_ready(path) {
        tracing::warn!(%error, "cannot notify systemd that the server is ready");
    }
}
