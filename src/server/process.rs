//! The process around the server: panics, memory pages, the limit of open files, stop signals, and systemd.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::base::{system, systemd};

/// Makes every uncaught panic end the process at once, because its state may be wrong. `print_exit_reason` reports the
/// reason.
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

/// Disables transparent huge pages. With them, one used byte makes 2 MiB resident. An idle server then takes 50 MB
/// instead of 26.
pub fn use_small_pages() {
    if let Err(error) = system::disable_huge_pages() {
        tracing::debug!(%error, "cannot disable huge pages");
    }
}

/// The lowest usable limit of open files. Below it, the runtime that waits for signals panics.
const MIN_OPEN_FILES: usize = 8;
/// macOS reports no maximum, but may refuse more than this, its `OPEN_MAX`. Linux always has a maximum.
const MACOS_MAX_OPEN_FILES: u64 = 10_240;

/// Raises the limit of open files to the maximum, and returns it. Many systems start with 1024, and every connection
/// needs one.
///
/// # Errors
/// If the limit is too low for a start.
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

/// The present limit of open files. Fails if it is too low for a start.
pub(crate) fn max_open_files() -> std::io::Result<usize> {
    let limit = getrlimit(Resource::Nofile).current;
    let limit = limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    if limit < MIN_OPEN_FILES { Err(rustix::io::Errno::MFILE.into()) } else { Ok(limit) }
}

/// The signals that stop the server. After `listen`, they do not end the process directly.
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

    /// Waits for SIGTERM or SIGINT and returns its name. A signal that arrived earlier counts, too.
    pub async fn wait(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Replaces this process by a new start with the same arguments and process id. That frees all threads, files and
/// memory, and no supervisor sees an exit. Returns only on an error.
pub fn start_again() -> std::io::Error {
    use std::os::unix::process::CommandExt;
    // An upgrade may have replaced the file.
    let binary = std::env::current_exe().ok().filter(|path| path.exists());
    let mut args = std::env::args_os();
    let mut command = std::process::Command::new(binary.unwrap_or_else(system::running_binary));
    command.arg0(args.next().unwrap_or_default()).args(args).exec()
}

/// Tells systemd that the server is ready. `socket` is the value of `NOTIFY_SOCKET`. Without it, this does nothing.
pub fn notify_ready(socket: Option<&str>) {
    let Some(path) = socket else {
        return;
    };
    if let Err(error) = systemd::notify_ready(path) {
        tracing::warn!(%error, "cannot notify systemd that the server is ready");
    }
}
