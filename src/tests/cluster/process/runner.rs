//! Runs iterations of the consensus loop, and can suspend an iteration inside an fsync to simulate a slow or stalled
//! WAL disk.
//!
//! A *slow iteration* runs on its own thread, which blocks in `Disk::sync` as a real server's loop would. Meanwhile,
//! the loop reads no messages, sends nothing that must wait for the fsync, and its status shows the stall. The
//! simulation waits whenever that thread is running, so the seed still determines every event.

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

/// The result of one consensus loop iteration. `Ok(false)` means that the loop has shut down cleanly.
pub type IterationResult = Result<bool, consensus::Error>;
pub type Iteration = fn(&mut Loop) -> IterationResult;

thread_local! {
    /// Channels on which the thread of a consensus loop iteration with a slow disk reports that an fsync has started,
    /// and waits for permission to finish it. Unset on all other threads.
    static FLUSHES: OnceCell<(SyncSender<()>, Receiver<()>)> = const { OnceCell::new() };
}

/// An in-memory WAL disk that can be full, or can block in an fsync.
pub struct WalDisk {
    pub memory: MemoryDisk,
    pub is_full: Arc<AtomicBool>,
    pub clock: Clock,
}

/// Drives a consensus loop. It owns the loop, except while a slow iteration runs on another thread.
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

    /// Returns the consensus loop, or `None` while an iteration is blocked in an fsync.
    pub fn idle(&mut self) -> Option<&mut Loop> {
        self.idle.as_deref_mut()
    }

    pub fn run(&mut self, iteration: Iteration) -> IterationResult {
        iteration(self.idle().expect("no turn is running"))
    }

    /// Runs an iteration on its own thread until it finishes or reaches its first fsync. In the latter case, returns
    /// `None`, and `finish_flush` resumes the iteration.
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

    /// Lets the blocked fsync finish, and resumes the iteration. Returns its result, or `None` if it blocks in another
    /// fsync.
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
    /// Makes a blocked fsync fail, as if the machine had crashed during it, and joins the iteration's thread.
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
        // Give each fsync a non-zero duration, because the leader's comparison of disk latencies treats zero as
        // unknown.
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

    fn location(&self) -> String {
        self.memory.location()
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
