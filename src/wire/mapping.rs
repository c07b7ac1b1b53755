//! Anonymous memory mappings for the key-value pairs of very large responses. Each mapping is returned to the operating
//! system as soon as its pairs are sent. The allocator would instead keep hundreds of MiB for a long time, or release
//! them all at once, which was measured to block the thread for 48 ms.

use std::sync::atomic::{AtomicUsize, Ordering};

use memmap2::{MmapMut, MmapOptions};

/// The maximum number of mappings for responses. A process may have 65,530 in total (`vm.max_map_count`), and the
/// allocator needs some of them.
const MAX_MAPPINGS: usize = 8192;

static MAPPINGS: AtomicUsize = AtomicUsize::new(0);

/// An anonymous, zero-filled memory mapping. It counts against the limit on mappings until it is dropped.
pub struct Mapping(MmapMut);

impl Mapping {
    /// Maps `bytes` of memory. Returns `None` if `MAX_MAPPINGS` is reached or the system call fails, in which case the
    /// caller uses the allocator.
    pub fn new(bytes: usize) -> Option<Self> {
        Self::limited(bytes, MAX_MAPPINGS)
    }

    fn limited(bytes: usize, max_mappings: usize) -> Option<Self> {
        if MAPPINGS.load(Ordering::Relaxed) >= max_mappings {
            return None;
        }
        // Populate all pages up front, to avoid a separate page fault for each.
        let map = MmapOptions::new().len(bytes).populate().map_anon().ok()?;
        MAPPINGS.fetch_add(1, Ordering::Relaxed);
        Some(Self(map))
    }
}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AsMut<[u8]> for Mapping {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        MAPPINGS.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_bounded() {
        let mapping = Mapping::limited(1, usize::MAX).expect("the system has memory");
        assert!(Mapping::limited(1, 1).is_none(), "the limit is reached");
        drop(mapping);
        assert!(Mapping::limited(1, 0).is_none());
    }
}
