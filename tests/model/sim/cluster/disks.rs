//! The disks of a machine, which survive a crash: log, store, and a second store for a received snapshot.

use std::sync::Arc;

use decklog::ids::LogPosition;
use decklog::snapshot::Importer;
use decklog::storage::disk::MemoryDisk;
use decklog::storage::{MemoryStore, Store};
use parking_lot::Mutex;

/// Clones are cheap and share the same disks.
#[derive(Clone, Default)]
pub struct Disks {
    pub log: MemoryDisk,
    stores: Arc<Mutex<Stores>>,
}

#[derive(Default)]
struct Stores {
    live: Arc<MemoryStore>,
    received: Option<Arc<MemoryStore>>,
}

impl Disks {
    /// Simulates a power cut.
    pub fn crash(&self, pick: u64) {
        self.log.crash(pick);
        let stores = self.stores.lock();
        for store in [Some(&stores.live), stores.received.as_ref()].into_iter().flatten() {
            store.crash(pick);
        }
    }

    /// Opens the store for a start. If the log begins after the live store, the received snapshot replaces that store.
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

    /// Replaces the live store by the received one.
    pub fn replace_store(&self) {
        let mut stores = self.stores.lock();
        stores.live = stores.received.take().expect("a snapshot was received");
    }
}
