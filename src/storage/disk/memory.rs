//! An in-memory disk for tests and simulation. On demand, it loses or tears unsynced writes, or returns errors.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Disk, Error};

const SECTOR_BYTES: usize = 512;

/// A fault that a test can inject into a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The call fails with an I/O error and has no effect. As on real systems, a failed sync marks the dirty sectors as
    /// clean without writing them.
    Io,
    /// The call fails because the disk is full, and has no effect.
    Full,
    /// The machine halts before the call, so that call and all later ones fail.
    Stop,
}

#[derive(Clone, Default)]
struct Contents {
    synced: Vec<u8>,
    current: Vec<u8>,
    /// Sectors written since the last sync.
    dirty: BTreeSet<usize>,
    /// Sectors that a failed sync marked as clean without writing them. Later syncs skip them until they are written
    /// again.
    lost: BTreeSet<usize>,
}

impl Contents {
    /// Makes the contents of a sector durable.
    fn make_durable(&mut self, sector: usize) {
        let end = ((sector + 1) * SECTOR_BYTES).min(self.synced.len());
        let start = (sector * SECTOR_BYTES).min(end);
        self.synced[start..end].copy_from_slice(&self.current[start..end]);
    }
}

/// What a durable directory entry refers to, if a crash undoes the renames since the last directory sync.
#[derive(Clone)]
enum Durable {
    /// The file that currently has the given name, if it still exists.
    Current(String),
    /// The contents of a file that a rename has since overwritten.
    Replaced(Contents),
}

#[derive(Default)]
struct State {
    files: BTreeMap<String, Contents>,
    /// Names as of the last directory sync. A crash can restore them.
    durable: BTreeMap<String, Durable>,
    calls: u64,
    fail_at: Option<(u64, Fault)>,
    stopped: bool,
    /// The operation and file name of the call that failed with the last injected fault.
    failed_call: Option<(&'static str, String)>,
    /// Whether the next sync stays in progress until `end_sync` is called.
    next_sync_is_delayed: bool,
    /// While a sync is in progress, the files and durable names as they were before it.
    before_sync: Option<(BTreeMap<String, Contents>, BTreeMap<String, Durable>)>,
}

impl State {
    /// Makes all current names durable.
    fn make_names_durable(&mut self) {
        let to_entry = |name: &String| (name.clone(), Durable::Current(name.clone()));
        self.durable = self.files.keys().map(to_entry).collect();
    }

    /// Undoes all changes of names since the last directory sync.
    fn undo_renames(&mut self) {
        let mut found = BTreeMap::new();
        for (name, durable) in std::mem::take(&mut self.durable) {
            let contents = match durable {
                Durable::Current(current_name) => self.files.get(&current_name).cloned(),
                Durable::Replaced(contents) => Some(contents),
            };
            found.extend(contents.map(|contents| (name, contents)));
        }
        self.files = found;
    }
}

/// An in-memory `Disk` with fault injection. Clones are cheap and share the same files.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<State>>);

impl MemoryDisk {
    /// Injects a fault into a future call: the next one if `call` is 0, the one after it if `call` is 1, and so on.
    pub fn fail_at(&self, call: u64, fault: Fault) {
        let mut state = self.0.lock();
        state.fail_at = Some((state.calls + call, fault));
    }

    /// Returns the operation and file name of the call that hit an injected fault since the last crash.
    pub fn failed_call(&self) -> Option<(&'static str, String)> {
        self.0.lock().failed_call.clone()
    }

    /// Returns how many calls that support fault injection have been made.
    pub fn calls(&self) -> u64 {
        self.0.lock().calls
    }

    /// Sets whether the next sync stays in progress until `end_sync`. A crash before then undoes that sync and all
    /// later calls. The code under test must not continue before `end_sync`.
    pub fn delay_next_sync(&self, is_delayed: bool) {
        self.0.lock().next_sync_is_delayed = is_delayed;
    }

    /// Checks whether a delayed sync is in progress.
    pub fn is_syncing(&self) -> bool {
        self.0.lock().before_sync.is_some()
    }

    /// Completes the sync in progress.
    pub fn end_sync(&self) {
        self.0.lock().before_sync = None;
    }

    /// Simulates a power failure. `seed` determines which unsynced sectors reach the disk, and whether file names
    /// revert to the last directory sync.
    pub fn crash(&self, seed: u64) {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut state = self.0.lock();
        if let Some((files, durable)) = state.before_sync.take() {
            (state.files, state.durable) = (files, durable);
        }
        state.next_sync_is_delayed = false;
        if random.random() {
            state.undo_renames();
        }
        for contents in state.files.values_mut() {
            let mut surviving = contents.synced.clone();
            contents.lost.clear();
            for sector in std::mem::take(&mut contents.dirty) {
                if random.random() {
                    let end = ((sector + 1) * SECTOR_BYTES).min(surviving.len());
                    let start = (sector * SECTOR_BYTES).min(end);
                    surviving[start..end].copy_from_slice(&contents.current[start..end]);
                }
            }
            contents.current.clone_from(&surviving);
            contents.synced = surviving;
        }
        state.make_names_durable();
        state.stopped = false;
        state.fail_at = None;
        state.failed_call = None;
    }

    /// Simulates a process restart without a reboot, so unsynced writes remain visible.
    pub fn restart(&self) {
        let mut state = self.0.lock();
        (state.stopped, state.fail_at, state.failed_call) = (false, None, None);
    }

    /// Returns an independent copy of the disk.
    pub fn copy(&self) -> Self {
        let state = self.0.lock();
        let copy = State { files: state.files.clone(), durable: state.durable.clone(), ..State::default() };
        Self(Arc::new(Mutex::new(copy)))
    }

    /// Flips one bit of a file, in both its current and its synced contents.
    pub fn flip(&self, name: &str, byte: usize, bit: u8) {
        let mut state = self.0.lock();
        let contents = state.files.get_mut(name).expect("the file exists");
        contents.current[byte] ^= 1 << bit;
        contents.synced[byte] ^= 1 << bit;
    }

    /// Durably replaces or creates a file, as if someone had changed it behind the WAL's back.
    pub fn replace(&self, name: &str, contents: Vec<u8>) {
        let mut state = self.0.lock();
        let contents = Contents { synced: contents.clone(), current: contents, ..Contents::default() };
        state.files.insert(name.to_owned(), contents);
        state.make_names_durable();
    }

    /// Counts a disk call and returns the locked state, or fails if a fault is injected into the call. Once the
    /// simulated machine has stopped, every call fails and is not counted.
    fn call(&self, operation: &'static str, name: &str) -> Result<parking_lot::MutexGuard<'_, State>, Error> {
        let mut state = self.0.lock();
        let path = format!("memory/{name}");
        let stopped = |path| Err(Error::Io { path, source: io::Error::other("the machine has stopped") });
        if state.stopped {
            return stopped(path);
        }
        if operation.starts_with("sync") && state.next_sync_is_delayed && state.before_sync.is_none() {
            state.before_sync = Some((state.files.clone(), state.durable.clone()));
        }
        let number = state.calls;
        state.calls += 1;
        let fault = state.fail_at.filter(|(at, _)| *at == number);
        if fault.is_some() {
            state.failed_call = Some((operation, name.to_owned()));
        }
        match fault {
            Some((_, Fault::Io)) => Err(Error::Io { path, source: io::Error::other("injected fault") }),
            Some((_, Fault::Full)) => Err(Error::Full { path }),
            Some((_, Fault::Stop)) => {
                state.stopped = true;
                stopped(path)
            }
            None => Ok(state),
        }
    }
}

fn missing(name: &str) -> Error {
    Error::Io { path: format!("memory/{name}"), source: io::ErrorKind::NotFound.into() }
}

impl Disk for MemoryDisk {
    fn location(&self) -> String {
        "memory".to_owned()
    }

    fn list(&self) -> Result<Vec<String>, Error> {
        Ok(self.0.lock().files.keys().cloned().collect())
    }

    fn create(&self, name: &str, bytes: u64) -> Result<(), Error> {
        let zeros = vec![0; usize::try_from(bytes).expect("tests use small files")];
        let contents = Contents { synced: zeros.clone(), current: zeros, ..Contents::default() };
        self.call("create", name)?.files.insert(name.to_owned(), contents);
        Ok(())
    }

    /// Always returns `None`, because a background thread would make the order of calls nondeterministic.
    fn begin_create(&self, _name: &str, _bytes: u64) -> Option<JoinHandle<Result<(), Error>>> {
        None
    }

    fn allocate(&self, name: &str, bytes: u64) -> Result<(), Error> {
        self.create(name, bytes)
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        self.0.lock().files.get(name).map(|contents| contents.current.clone()).ok_or_else(|| missing(name))
    }

    fn length(&self, name: &str) -> Result<u64, Error> {
        self.read(name).map(|bytes| bytes.len() as u64)
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let mut state = self.call("write", name)?;
        let contents = state.files.get_mut(name).ok_or_else(|| missing(name))?;
        let start = usize::try_from(offset).expect("tests use small files");
        contents.current[start..start + bytes.len()].copy_from_slice(bytes);
        let sectors = start / SECTOR_BYTES..(start + bytes.len()).div_ceil(SECTOR_BYTES);
        contents.lost.retain(|sector| !sectors.contains(sector));
        contents.dirty.extend(sectors);
        Ok(())
    }

    fn sync(&self, name: &str) -> Result<(), Error> {
        let result = self.call("sync", name).map(drop);
        let mut state = self.0.lock();
        let stopped = state.stopped;
        let contents = state.files.get_mut(name).ok_or_else(|| missing(name))?;
        let dirty = std::mem::take(&mut contents.dirty);
        match result {
            // Sectors lost by an earlier failed sync are not in `dirty`, so they stay unwritten.
            Ok(()) => dirty.into_iter().for_each(|sector| contents.make_durable(sector)),
            Err(_) if stopped => contents.dirty = dirty,
            Err(_) => contents.lost.extend(dirty),
        }
        result
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let mut state = self.call("rename", from)?;
        let contents = state.files.remove(from).ok_or_else(|| missing(from))?;
        let replaced = state.files.insert(to.to_owned(), contents);
        for durable in state.durable.values_mut() {
            match (&mut *durable, &replaced) {
                (Durable::Current(current_name), Some(replaced)) if current_name == to => {
                    *durable = Durable::Replaced(replaced.clone());
                }
                (Durable::Current(current_name), _) if current_name == from => to.clone_into(current_name),
                _ => {}
            }
        }
        Ok(())
    }

    /// Removes a file permanently, even if a crash later restores old names. This simplification is safe because the
    /// WAL never removes a file that it still needs.
    fn remove(&self, name: &str) -> Result<(), Error> {
        self.call("remove", name)?.files.remove(name).map(drop).ok_or_else(|| missing(name))
    }

    fn sync_directory(&self) -> Result<(), Error> {
        self.call("sync the directory", "")?.make_names_durable();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with(files: [&str; 3]) -> MemoryDisk {
        let disk = MemoryDisk::default();
        for name in files {
            disk.create(name, name.len() as u64).expect("made");
            disk.write(name, 0, name.as_bytes()).expect("written");
            disk.sync(name).expect("synced");
        }
        disk.sync_directory().expect("synced");
        disk
    }

    /// Crashes a copy of `disk`, and returns "name: contents" for each file. `disk_with` wrote each file's original
    /// name as its contents.
    fn files_after_crash(disk: &MemoryDisk, seed: u64) -> Vec<String> {
        let disk = disk.copy();
        disk.crash(seed);
        let contents = |name: &String| String::from_utf8(disk.read(name).expect("the file exists"));
        let names = disk.list().expect("listed");
        names.iter().map(|name| format!("{name}: {}", contents(name).expect("text"))).collect()
    }

    /// Two files are renamed over a third. Until the directory is synced, a crash can restore all three.
    #[test]
    fn a_lost_rename_restores_the_replaced_file() {
        let disk = disk_with(["first", "second", "third"]);
        disk.rename("second", "first").expect("renamed");
        disk.rename("third", "first").expect("renamed");
        let found = |disk: &MemoryDisk| -> BTreeSet<Vec<String>> {
            (0..20).map(|seed| files_after_crash(disk, seed)).collect()
        };
        let before = ["first: first", "second: second", "third: third"].map(str::to_owned).to_vec();
        let after = vec!["first: third".to_owned()];
        assert_eq!(found(&disk), BTreeSet::from([before, after.clone()]));
        disk.sync_directory().expect("synced");
        assert_eq!(found(&disk), BTreeSet::from([after]));
    }
}
