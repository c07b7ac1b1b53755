//! sled panics on some damaged files. During a call of sled, a panic becomes an error. Any other panic ends the
//! process, by the hook that `process` sets. That hook asks this module.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::super::Error;

thread_local! {
    static CAUGHT: Cell<bool> = const { Cell::new(false) };
}

/// Number of databases that are being opened. Meanwhile, sled also reads damaged files on its own threads.
static OPENING: AtomicUsize = AtomicUsize::new(0);

/// Whether a panic of this thread is caught and returned as an error.
pub fn are_caught_here() -> bool {
    let is_sled_thread = std::thread::current().name().is_some_and(|name| name.starts_with("sled-io"));
    CAUGHT.get() || (is_sled_thread && OPENING.load(Ordering::Acquire) > 0)
}

/// Opens a database. Meanwhile, a panic on a thread of the engine does not end the process.
///
/// # Errors
/// `Damaged` after a panic.
pub(super) fn catch_open_panic<T>(path: &Path, open: impl FnOnce() -> T) -> Result<T, Error> {
    OPENING.fetch_add(1, Ordering::AcqRel);
    let opened = catch_panic(path, open);
    OPENING.fetch_sub(1, Ordering::AcqRel);
    opened
}

/// Runs a call of the engine.
///
/// # Errors
/// `Damaged` after a panic: the files differ from what the engine wrote.
pub(super) fn catch_panic<T>(path: &Path, call: impl FnOnce() -> T) -> Result<T, Error> {
    let before = CAUGHT.replace(true);
    let result = catch_unwind(AssertUnwindSafe(call));
    CAUGHT.set(before);
    result.map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let detail = format!("the storage engine panicked: {}", text.as_deref().unwrap_or("no reason given"));
        Error::Damaged { place: path.display().to_string(), detail }
    })
}
