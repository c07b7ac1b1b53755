//! An in-memory disk for tests and simulation. On demand, it loses or tears unsynced writes, or returns errors.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::{Disk, Error};

const SECTOR_BYTES: usize = 512;

/// An injected fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// An I/O error. The call has no effect. As on real systems, a failed sync marks its unwritten sectors as
    /// written.
    Io,
    /// No space on the disk. The call has no effect.
    Full,
    /// The machine stops before this call. This call and all later ones fail.
    Stop,
}

#[derive(Clone, Default)]
struct Contents {
    synced: Vec<u8>,
    current: Vec<u8>,
    /// Sectors written since the last sync.
    dirty: BTreeSet<usize>,
    /// Sectors that a failed sync left unwritten but marked as written. Later syncs skip them until they are written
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

/// The file that a crash restores under a durable name.
#[derive(Clone)]
enum Durable {
    /// The file that has this name now, if one exists.
    Current(String),
    /// The contents that a rename replaced.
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
    /// The name of the call that met the last fault, and its file.
    failed_call: Option<(&'static str, String)>,
    /// The next sync stays in progress until `end_sync`.
    next_sync_is_delayed: bool,
    /// The files and names from before the sync in progress.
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

/// Clones are cheap and share one disk.
#[derive(Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<State>>);

impl MemoryDisk {
    /// Injects a fault into a later call. `call` counts from 0, beginning with the next one.
    pub fn fail_at(&self, call: u64, fault: Fault) {
        let mut state = self.0.lock();
        state.fail_at = Some((state.calls + call, fault));
    }

    /// The name of the call that met a fault since the last crash, and its file.
    pub fn failed_call(&self) -> Option<(&'static str, String)> {
        self.0.lock().failed_call.clone()
    }

    /// The number of calls so far that can fail.
    pub fn calls(&self) -> u64 {
        self.0.lock().calls
    }

    /// Selects whether the next sync stays in progress until `end_sync`. A crash before that undoes this sync and all
    /// later calls. The caller must not continue before `end_sync`.
    pub fn delay_next_sync(&self, is_delayed: bool) {
        self.0.lock().next_sync_is_delayed = is_delayed;
    }

    /// Whether a sync is in progress.
    pub fn is_syncing(&self) -> bool {
        self.0.lock().before_sync.is_some()
    }

    /// Completes the sync in progress.
    pub fn end_sync(&self) {
        self.0.lock().before_sync = None;
    }

    /// Simulates a power cut. The seed decides for each unsynced sector whether it is written. It also decides
    /// whether file names are current, or as of the last directory sync.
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

    /// Simulates a restart of the process alone. The running machine still shows unsynced writes.
    pub fn restart(&self) {
        let mut state = self.0.lock();
        (state.stopped, state.fail_at, state.failed_call) = (false, None, None);
    }

    /// An independent copy of the disk.
    pub fn copy(&self) -> Self {
        let state = self.0.lock();
        let copy = State { files: state.files.clone(), durable: state.durable.clone(), ..State::default() };
        Self(Arc::new(Mutex::new(copy)))
    }

    /// Flips one bit, also in the synced contents.
    pub fn flip(&self, name: &str, byte: usize, bit: u8) {
        let mut state = self.0.lock();
        let contents = state.files.get_mut(name).expect("the file exists");
        contents.current[byte] ^= 1 << bit;
        contents.synced[byte] ^= 1 << bit;
    }

    /// Replaces the contents of a file or creates it, without the log's knowledge.
    pub fn replace(&self, name: &str, contents: Vec<u8>) {
        let mut state = self.0.lock();
        let contents = Contents { synced: contents.clone(), current: contents, ..Contents::default() };
        state.files.insert(name.to_owned(), contents);
        state.make_names_durable();
    }

    /// Counts a call and returns its injected fault, if any.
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
    fn place(&self) -> String {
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

    /// Always `None`: no other thread may change the order of calls, which the seed determines.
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
            // `dirty` contains no forgotten sectors.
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

    /// Removed files stay removed, even after a crash that restores old names. The log removes no file that it still
    /// needs.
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

    /// Each file name, with the original name that `disk_with` wrote into the file.
    fn files_after_crash(disk: &MemoryDisk, seed: u64) -> Vec<String> {
        let disk = disk.copy();
        disk.crash(seed);
        let contents = |name: &String| String::from_utf8(disk.read(name).expect("the file exists"));
        let names = disk.list().expect("listed");
        names.iter().map(|name| format!("{name}: {}", contents(name).expect("text"))).collect()
    }

    /// Without a directory sync, a crash can restore all three files.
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
