//! Turns panics inside sled calls into errors, because sled panics on some corrupt files. Any other panic terminates
//! the process, through the panic hook in `server/process.rs`. That hook calls `are_caught_here` to distinguish the two
//! cases.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::super::Error;

thread_local! {
    static CAUGHT: Cell<bool> = const { Cell::new(false) };
}

/// Number of databases that are being opened. While opening, sled also reads possibly corrupt files on its own threads.
static OPENING: AtomicUsize = AtomicUsize::new(0);

/// Checks whether a panic on the current thread would be returned as an error, so the panic hook must not terminate the
/// process.
pub fn are_caught_here() -> bool {
    let is_sled_thread = std::thread::current().name().is_some_and(|name| name.starts_with("sled-io"));
    CAUGHT.get() || (is_sled_thread && OPENING.load(Ordering::Acquire) > 0)
}

/// Runs `open` and turns a panic into an error. While it runs, a panic on one of sled's own threads does not terminate
/// the process either.
///
/// # Errors
/// `Damaged` after a panic.
pub(super) fn catch_open_panic<T>(path: &Path, open: impl FnOnce() -> T) -> Result<T, Error> {
    OPENING.fetch_add(1, Ordering::AcqRel);
    let opened = catch_panic(path, open);
    OPENING.fetch_sub(1, Ordering::AcqRel);
    opened
}

/// Runs a sled call and turns a panic into an error.
///
/// # Errors
/// `Damaged` after a panic, which indicates that the files differ from what sled wrote.
pub(super) fn catch_panic<T>(path: &Path, call: impl FnOnce() -> T) -> Result<T, Error> {
    let before = CAUGHT.replace(true);
    let result = catch_unwind(AssertUnwindSafe(call));
    CAUGHT.set(before);
    result.map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let detail = format!("the storage engine panicked: {}", text.as_deref().unwrap_or("no reason given"));
        Error::Damaged { location: path.display().to_string(), detail }
    })
}
