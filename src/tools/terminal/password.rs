//! Reads a password from a terminal without echoing it. The terminal is accessed through standard input, because `su
//! -c` removes the controlling terminal. Its settings are restored even if a signal terminates the process.

use std::io;
use std::sync::mpsc::sync_channel;

use futures_util::future::select_all;
use parking_lot::Mutex;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};

const EXIT_SIGNALS: [SignalKind; 3] = [SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()];
/// By shell convention, a process killed by a signal exits with this code plus the signal number.
const SIGNAL_EXIT_OFFSET: i32 = 128;

/// The prompt state. It is global because the terminal and signal handlers belong to the whole process.
static SHARED: Mutex<Shared> = Mutex::new(Shared { saved: None, is_watching: false, handled: Vec::new() });

struct Shared {
    /// The terminal settings to restore, while a prompt is open.
    saved: Option<Termios>,
    is_watching: bool,
    /// The signals that the command handles itself.
    handled: Vec<SignalKind>,
}

/// Listens for a signal that the command handles itself. Commands must use this function instead of tokio's `signal`:
/// the handlers installed for a password prompt cannot be removed, so after a prompt they exit the process on SIGINT,
/// SIGQUIT or SIGTERM, unless that signal is registered here.
pub(crate) fn handle_signal(kind: SignalKind) -> io::Result<Signal> {
    let listener = signal(kind)?;
    SHARED.lock().handled.push(kind);
    Ok(listener)
}

/// Restores the terminal settings if a password prompt is open. Other signal handlers call this before they exit the
/// process.
pub(crate) fn restore_echo() {
    drop(SHARED.lock().restore(OptionalActions::Flush));
}

/// Runs `read` with terminal echo disabled, except for the newline.
pub(super) fn without_echo<T>(read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let mut shared = SHARED.lock();
    if !shared.is_watching {
        watch_signals()?;
        shared.is_watching = true;
    }
    let saved = tcgetattr(io::stdin())?;
    let mut silent = saved.clone();
    silent.local_modes = (saved.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
    tcsetattr(io::stdin(), OptionalActions::Now, &silent)?;
    shared.saved = Some(saved);
    drop(shared);
    let result = read();
    let restored = SHARED.lock().restore(OptionalActions::Now);
    result.and_then(|value| restored.map(|()| value))
}

impl Shared {
    fn restore(&mut self, when: OptionalActions) -> io::Result<()> {
        Ok(self.saved.take().map_or(Ok(()), |saved| tcsetattr(io::stdin(), when, &saved))?)
    }
}

/// Starts a thread that handles SIGINT, SIGQUIT and SIGTERM, and returns once its handlers are installed. A separate
/// thread is needed because the password prompt blocks the command's thread.
fn watch_signals() -> io::Result<()> {
    let (report, installed) = sync_channel(1);
    let watch = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        runtime.block_on(async {
            let mut listeners = EXIT_SIGNALS.map(signal).into_iter().collect::<io::Result<Vec<_>>>()?;
            report.send(()).map_err(io::Error::other)?;
            loop {
                let (_, index, _) =
                    select_all(listeners.iter_mut().map(|listener| Box::pin(listener.recv()))).await;
                exit_unless_handled(EXIT_SIGNALS[index]);
            }
        })
    };
    let thread = std::thread::Builder::new().name("signals".to_owned()).spawn(watch)?;
    // If the signal thread did not confirm that its handlers are installed, it has exited, and joining it gives the
    // error.
    installed.recv().or_else(|ended| thread.join().unwrap_or_else(|_panic| Err(io::Error::other(ended))))
}

fn exit_unless_handled(kind: SignalKind) {
    let mut shared = SHARED.lock();
    if shared.saved.is_some() || !shared.handled.contains(&kind) {
        // Discard pending input, so that the shell does not receive a partly typed password. Errors are ignored,
        // because the process exits anyway.
        drop(shared.restore(OptionalActions::Flush));
        std::process::exit(SIGNAL_EXIT_OFFSET + kind.as_raw_value());
    }
}
