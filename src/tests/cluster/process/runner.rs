//! Runs the turns of a loop, and holds a turn within a flush while the disk of the log is slow or hangs.
//!
//! Such a turn gets a thread, which blocks in `Disk::sync` as the loop of a server does. So the loop reads nothing
//! meanwhile, sends nothing that must wait for the flush, and its status shows the stall. The simulation waits whenever
//! that thread runs, so the seed still determines everything.

use std::cell::OnceCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::base::clock::Clock;
use crate::pipeline::consensus::{self, Loop};
use crate::storage::Error;
use crate::storage::disk::{Disk, Fault, MemoryDisk};

/// `false` after a clean stop.
pub type IterationResult = Result<bool, consensus::Error>;
pub type Iteration = fn(&mut Loop) -> IterationResult;

thread_local! {
    /// On the thread of a slow turn: reports the start of a flush, and receives its end.
    static FLUSHES: OnceCell<(SyncSender<()>, Receiver<()>)> = const { OnceCell::new() };
}

/// The disk of the log, which may be slow or full.
pub struct WalDisk {
    pub memory: MemoryDisk,
    pub is_full: Arc<AtomicBool>,
    pub clock: Clock,
}

/// Owns the loop, except during a slow turn.
pub struct Runner {
    idle: Option<Box<Loop>>,
    slow_iteration: Option<SlowIteration>,
}

struct SlowIteration {
    flush_started: Receiver<()>,
    flush_done: SyncSender<()>,
    thread: JoinHandle<(Box<Loop>, IterationResult)>,
}

impl Runner {
    pub fn new(consensus: Loop) -> Self {
        Self { idle: Some(Box::new(consensus)), slow_iteration: None }
    }

    /// The loop, unless it waits for a flush.
    pub fn idle(&mut self) -> Option<&mut Loop> {
        self.idle.as_deref_mut()
    }

    pub fn run(&mut self, iteration: Iteration) -> IterationResult {
        iteration(self.idle().expect("no turn is running"))
    }

    /// Runs a turn until it ends, or until its first flush. Then it returns `None`, and `end_flush` continues.
    pub fn run_slowly(&mut self, iteration: Iteration) -> Option<IterationResult> {
        let mut consensus = self.idle.take().expect("no turn is running");
        let ((started, flush_started), (flush_done, done)) = (sync_channel(1), sync_channel(1));
        let thread = thread::spawn(move || {
            FLUSHES.with(|flushes| drop(flushes.set((started, done))));
            let result = iteration(&mut consensus);
            (consensus, result)
        });
        self.slow_iteration = Some(SlowIteration { flush_started, flush_done, thread });
        self.wait()
    }

    /// Continues the turn until it ends, or until its next flush.
    pub fn finish_flush(&mut self) -> Option<IterationResult> {
        let iteration = self.slow_iteration.as_ref().expect("a flush is in progress");
        iteration.flush_done.send(()).expect("the turn waits for its flush");
        self.wait()
    }

    fn wait(&mut self) -> Option<IterationResult> {
        let finished = self.slow_iteration.take_if(|iteration| iteration.flush_started.recv().is_err())?;
        let (consensus, result) = finished.thread.join().expect("the turn does not panic");
        self.idle = Some(consensus);
        Some(result)
    }
}

impl Drop for Runner {
    /// The machine stops within the flush.
    fn drop(&mut self) {
        if let Some(SlowIteration { flush_done, thread, .. }) = self.slow_iteration.take() {
            drop(flush_done);
            assert!(thread.join().is_ok() || thread::panicking(), "the turn panics after a failed flush");
        }
    }
}

impl WalDisk {
    fn check_space(&self, name: &str) -> Result<(), Error> {
        if self.is_full.load(Ordering::Relaxed) { Err(Error::Full { path: name.to_owned() }) } else { Ok(()) }
    }
}

impl Disk for WalDisk {
    fn sync(&self, name: &str) -> Result<(), Error> {
        let wait = |(started, done): &(SyncSender<()>, Receiver<()>)| {
            started.try_send(()).is_ok() && done.recv().is_ok()
        };
        if !FLUSHES.with(|flushes| flushes.get().is_none_or(wait)) {
            self.memory.fail_at(0, Fault::Stop);
        }
        // To the comparison of disks, a flush without a duration would be an unknown one.
        self.clock.advance(Duration::from_micros(1));
        self.memory.sync(name)
    }

    fn create(&self, name: &str, bytes: u64) -> Result<(), Error> {
        self.check_space(name)?;
        self.memory.create(name, bytes)
    }

    fn allocate(&self, name: &str, bytes: u64) -> Result<(), Error> {
        self.create(name, bytes)
    }

    fn begin_create(&self, name: &str, bytes: u64) -> Option<JoinHandle<Result<(), Error>>> {
        self.memory.begin_create(name, bytes)
    }

    fn place(&self) -> String {
        self.memory.place()
    }

    fn list(&self) -> Result<Vec<String>, Error> {
        self.memory.list()
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        self.memory.read(name)
    }

    fn length(&self, name: &str) -> Result<u64, Error> {
        self.memory.length(name)
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.memory.write(name, offset, bytes)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        self.memory.rename(from, to)
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        self.memory.remove(name)
    }

    fn sync_directory(&self) -> Result<(), Error> {
        self.memory.sync_directory()
    }
}
