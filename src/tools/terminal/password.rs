//! Reads a password at a terminal, which does not show it. The terminal is standard input, because `su -c` takes the
//! controlling one away. It gets its settings back also when a signal ends the process.

use std::io;
use std::sync::mpsc::sync_channel;

use futures_util::future::select_all;
use parking_lot::Mutex;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};

const EXIT_SIGNALS: [SignalKind; 3] = [SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()];
/// As in shells, a process that a signal ends has this exit code plus the signal's number.
const SIGNAL_EXIT_OFFSET: i32 = 128;

/// A lock, because a terminal and signals belong to the whole process.
static SHARED: Mutex<Shared> = Mutex::new(Shared { saved: None, is_watching: false, handled: Vec::new() });

struct Shared {
    /// The settings from before the prompt, while one is open.
    saved: Option<Termios>,
    is_watching: bool,
    /// The signals that the command handles itself.
    handled: Vec<SignalKind>,
}

/// Commands listen for a signal by this function. A handler cannot be removed, so after a prompt this module ends the
/// process at all signals that no command has asked for.
pub(crate) fn handle_signal(kind: SignalKind) -> io::Result<Signal> {
    let listener = signal(kind)?;
    SHARED.lock().handled.push(kind);
    Ok(listener)
}

/// For another handler of signals that ends the process, perhaps during a prompt.
pub(crate) fn restore_echo() {
    drop(SHARED.lock().restore(OptionalActions::Flush));
}

/// Runs `read` while the terminal shows nothing but the end of a line.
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

/// Returns when the handlers are installed. They have a thread of their own, because the prompt blocks that of the
/// command.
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
    // Without a report, the thread has ended with the cause.
    installed.recv().or_else(|ended| thread.join().unwrap_or_else(|_panic| Err(io::Error::other(ended))))
}

fn exit_unless_handled(kind: SignalKind) {
    let mut shared = SHARED.lock();
    if shared.saved.is_some() || !shared.handled.contains(&kind) {
        // The shell must not get the typed part of the password. There is no remedy for a failure.
        drop(shared.restore(OptionalActions::Flush));
        std::process::exit(SIGNAL_EXIT_OFFSET + kind.as_raw_value());
    }
}
