//! Reads all values from the device daily, in small steps. Clients and compactions read only parts of it, so damage
//! elsewhere would stay hidden until the day when this member has the last copy.

use std::time::{Duration, Instant};

use crate::base::ids::FullRevision;
use crate::storage::{Error, Store};

const ROUND: Duration = Duration::from_secs(24 * 60 * 60);
const STEP_BYTES: u64 = 1 << 20;
/// A store may grow quickly, so the pause is computed again after this time.
const MAX_PAUSE: Duration = Duration::from_secs(5 * 60);

/// See the module.
pub(crate) struct Scrub {
    next: FullRevision,
    pub due: Instant,
}

impl Scrub {
    pub fn new() -> Self {
        Self { next: FullRevision::default(), due: Instant::now() + MAX_PAUSE }
    }

    /// Reads the next part. After the last one, the next round begins.
    ///
    /// # Errors
    /// `Damaged`; I/O errors.
    pub fn step(&mut self, store: &dyn Store) -> Result<(), Error> {
        self.next = store.scrub(self.next, STEP_BYTES)?.unwrap_or_default();
        let steps = u32::try_from(store.sizes().in_use / STEP_BYTES).unwrap_or(u32::MAX);
        self.due = Instant::now() + MAX_PAUSE.min(ROUND / steps.max(1));
        Ok(())
    }
}
