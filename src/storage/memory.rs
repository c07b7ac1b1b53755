//! An in-memory store for tests and simulation. On demand, it loses unflushed batches or returns errors.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use parking_lot::Mutex;

use super::disk::Fault;
use super::{
    Error, PairSlice, Removal, RowCheck, Sizes, Store, StoreBatch, StoredChange, Table, VisitPair,
    change_size, row_size,
};
use crate::base::ids::{FullRevision, LogPosition};

#[derive(Clone, Default)]
struct Contents {
    applied: LogPosition,
    changes: BTreeMap<FullRevision, StoredChange>,
    tables: BTreeMap<(Table, Bytes), Bytes>,
}

#[derive(Default)]
struct State {
    current: Contents,
    /// The flushed state, followed by the state after each later batch. Empty if nothing was written since the flush.
    since_flush: Vec<Contents>,
    calls: u64,
    fail_at: Option<(u64, Fault)>,
    stopped: bool,
    /// The operation that failed with the last injected fault.
    failed_call: Option<&'static str>,
    read_counts: ReadCounts,
}

/// How often `Store::read` and `Store::scan` were called.
#[derive(Default)]
pub struct ReadCounts {
    pub reads: usize,
    pub scans: usize,
}

#[derive(Default)]
pub struct MemoryStore(Mutex<State>);

impl MemoryStore {
    pub fn new() -> Self {
        Self::default()
    }

    /// Injects a fault into a future write operation: the next one if `call` is 0, the one after it if `call` is 1, and
    /// so on.
    pub fn fail_at(&self, call: u64, fault: Fault) {
        let mut state = self.0.lock();
        state.fail_at = Some((state.calls + call, fault));
    }

    /// Returns the operation that hit an injected fault since the last crash.
    pub fn failed_call(&self) -> Option<&'static str> {
        self.0.lock().failed_call
    }

    /// Returns how many calls that support fault injection have been made.
    pub fn calls(&self) -> u64 {
        self.0.lock().calls
    }

    /// Returns the counts since the last call.
    pub fn take_read_counts(&self) -> ReadCounts {
        std::mem::take(&mut self.0.lock().read_counts)
    }

    /// Simulates a crash. `pick` selects the surviving state: the flushed one, or the state after one of the later
    /// batches.
    pub fn crash(&self, pick: u64) {
        let mut state = self.0.lock();
        if !state.since_flush.is_empty() {
            let index = usize::try_from(pick % state.since_flush.len() as u64).unwrap_or(0);
            state.current = state.since_flush.swap_remove(index);
            state.since_flush.clear();
        }
        (state.stopped, state.fail_at, state.failed_call) = (false, None, None);
    }

    fn call(&self, operation: &'static str) -> Result<parking_lot::MutexGuard<'_, State>, Error> {
        let mut state = self.0.lock();
        let number = state.calls;
        state.calls += 1;
        let fault = state.fail_at.filter(|(at, _)| *at == number).map(|(_, fault)| fault);
        state.stopped |= fault == Some(Fault::Stop);
        if fault.is_some() {
            state.failed_call = Some(operation);
        }
        let path = "memory".to_owned();
        if state.stopped || fault == Some(Fault::Io) {
            return Err(Error::Io { path, source: std::io::Error::other("injected fault") });
        }
        if fault == Some(Fault::Full) {
            // Lose the unflushed batches, as a real store may when it is reopened after a write fails on a full disk.
            state.discard_unflushed();
            return Err(Error::Full { path });
        }
        Ok(state)
    }
}

impl State {
    fn discard_unflushed(&mut self) {
        if let Some(flushed) = self.since_flush.first() {
            self.current = flushed.clone();
            self.since_flush.clear();
        }
    }

    fn record_state(&mut self) {
        let current = self.current.clone();
        self.since_flush.push(current);
    }
}

impl Store for MemoryStore {
    fn applied(&self) -> LogPosition {
        self.0.lock().current.applied
    }

    fn write(&self, batch: &StoreBatch) -> Result<(), Error> {
        let mut state = self.call("write")?;
        if state.since_flush.is_empty() {
            state.record_state();
        }
        state.current.applied = batch.applied;
        for change in &batch.changes {
            state.current.changes.insert(change.at, change.clone());
        }
        for write in &batch.tables {
            let key = (write.table, write.key.clone());
            match &write.value {
                Some(value) => state.current.tables.insert(key, value.clone()),
                None => state.current.tables.remove(&key),
            };
        }
        state.record_state();
        Ok(())
    }

    fn flush(&self) -> Result<LogPosition, Error> {
        let mut state = self.call("flush")?;
        state.since_flush.clear();
        Ok(state.current.applied)
    }

    fn read(&self, at: FullRevision) -> Result<Option<StoredChange>, Error> {
        let mut state = self.0.lock();
        state.read_counts.reads += 1;
        Ok(state.current.changes.get(&at).cloned())
    }

    fn visit_ascending(
        &self,
        wanted: &[FullRevision],
        _: bool,
        found: &mut VisitPair<'_>,
    ) -> Result<(), Error> {
        for at in wanted {
            let change = self.0.lock().current.changes.get(at).cloned();
            found(change.as_ref().map(|change| PairSlice::alone(&change.pair)));
        }
        Ok(())
    }

    fn scan(
        &self,
        from: FullRevision,
        to: FullRevision,
        visit: &mut dyn FnMut(&StoredChange) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        self.0.lock().read_counts.scans += 1;
        if from >= to {
            return Ok(());
        }
        let changes: Vec<_> =
            self.0.lock().current.changes.range(from..to).map(|(_, change)| change.clone()).collect();
        for change in &changes {
            if visit(change).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn table(&self, table: Table) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let state = self.0.lock();
        let rows = state.current.tables.iter().filter(|((owner, _), _)| *owner == table);
        Ok(rows.map(|((_, key), value)| (key.clone(), value.clone())).collect())
    }

    fn remove(
        &self,
        removal: &Removal<'_>,
        keep: &mut dyn FnMut(&StoredChange) -> bool,
    ) -> Result<Option<FullRevision>, Error> {
        let Removal { from, limit, .. } = *removal;
        let mut state = self.call("remove")?;
        if state.since_flush.is_empty() {
            state.record_state();
        }
        let range = (Bound::Included(from), Bound::Excluded(removal.end().max(from)));
        let examined: Vec<_> =
            state.current.changes.range(range).take(limit).map(|(_, change)| change.clone()).collect();
        for change in &examined {
            if removal.covers(change.at) && !keep(change) {
                state.current.changes.remove(&change.at);
            }
        }
        state.since_flush.clear();
        let last = examined.last().filter(|_| examined.len() == limit);
        Ok(last.map(|change| change.at.successor()))
    }

    fn sizes(&self) -> Sizes {
        let state = self.0.lock();
        let changes: u64 = state.current.changes.values().map(change_size).sum();
        let rows: u64 = state.current.tables.iter().map(|((_, key), value)| row_size(key, value)).sum();
        Sizes { on_disk: changes + rows, in_use: changes + rows }
    }

    fn check_space(&self, _bytes: u64) -> Result<(), Error> {
        Ok(())
    }

    /// Does nothing except fail on demand, because the test itself chooses which store to open after a restart.
    fn activate(&self) -> Result<(), Error> {
        self.call("activate").map(drop)
    }

    fn discard(&self) {}

    fn defragment(&self, _bytes: u64) -> Result<bool, Error> {
        self.call("defragment").map(|_| false)
    }

    // Without files or a cache, there is nothing to verify or to reclaim.

    fn clean(&self) -> Result<bool, Error> {
        Ok(false)
    }

    fn record_verified(&self, _: Option<FullRevision>) {}

    fn scrub(&self, _: FullRevision, _: u64) -> Result<Option<FullRevision>, Error> {
        Ok(None)
    }

    fn scrub_rows(&self, _: &dyn Fn()) -> Result<bool, Error> {
        Ok(true)
    }

    fn copy_rows(&self, _: &dyn Fn()) -> Result<RowCheck, Error> {
        Ok(Box::new(|| Ok(true)))
    }

    fn check_reads(&self) -> Result<(), Error> {
        Ok(())
    }

    fn evict_unread(&self) -> bool {
        false
    }

    fn is_nearly_full(&self) -> bool {
        false
    }
}
