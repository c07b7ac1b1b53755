//! The disks of a simulated machine, which outlive its process: the WAL, the live store, and a second store for a
//! received snapshot.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::base::ids::LogPosition;
use crate::state::snapshot::Importer;
use crate::storage::disk::{Disk, MemoryDisk};
use crate::storage::{MemoryStore, Store};

/// The in-memory disks of one machine. Clones are cheap and share the same disks.
#[derive(Clone, Default)]
pub struct Disks {
    pub wal: MemoryDisk,
    pub wal_is_full: Arc<AtomicBool>,
    stores: Arc<Mutex<Stores>>,
}

#[derive(Default)]
struct Stores {
    live: Arc<MemoryStore>,
    received: Option<Arc<MemoryStore>>,
}

impl Disks {
    /// Returns whether a fault was injected into the WAL's disk, so that a WAL error is expected.
    pub fn wal_has_fault(&self) -> bool {
        self.wal.failed_call().is_some() || self.wal_is_full.load(Ordering::Relaxed)
    }

    pub fn spare_segments(&self) -> usize {
        self.wal.list().expect("listing has no faults").iter().filter(|name| name.ends_with(".spare")).count()
    }

    /// Simulates a power failure. `seed` selects which unsynced data survives.
    pub fn crash(&self, seed: u64) {
        self.wal.crash(seed);
        let stores = self.stores.lock();
        for store in [Some(&stores.live), stores.received.as_ref()].into_iter().flatten() {
            store.crash(seed);
        }
    }

    /// Opens the store at startup. If the WAL continues after a snapshot (`begins_after`) that is ahead of the live
    /// store, the store with the received snapshot becomes the live store.
    pub fn open(&self, begins_after: Option<LogPosition>) -> Arc<MemoryStore> {
        let mut stores = self.stores.lock();
        let received = stores.received.take();
        if let Some(begin) = begins_after
            && stores.live.applied().index < begin.index
        {
            let received = received.expect("the log begins after a received snapshot");
            assert_eq!(received.applied(), begin);
            stores.live = received;
        }
        stores.live.clone()
    }

    pub fn importer(&self) -> Importer {
        let stores = self.stores.clone();
        Importer::new(move || {
            let store = Arc::new(MemoryStore::new());
            stores.lock().received = Some(store.clone());
            Ok(store)
        })
    }

    /// Replaces the live store with the store that holds the received snapshot.
    pub fn replace_store(&self) {
        let mut stores = self.stores.lock();
        stores.live = stores.received.take().expect("a snapshot was received");
    }
}
