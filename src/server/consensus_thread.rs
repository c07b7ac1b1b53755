//! The consensus thread. Its runtime runs the consensus loop, and the tasks that read messages from other members.

use std::io;

use tokio::runtime::{Builder, Handle};

use super::thread_runtime::ThreadRuntime;
use crate::pipeline::consensus::{DirectApply, Error, Loop};

/// Owns the consensus loop and the runtime on which it runs.
pub struct ConsensusThread {
    runtime: ThreadRuntime,
    consensus: Option<Loop>,
}

impl ConsensusThread {
    pub fn new(consensus: Loop) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Self { runtime: runtime.into(), consensus: Some(consensus) })
    }

    pub fn with_direct_apply(mut self, apply: DirectApply) -> Self {
        self.consensus.as_mut().expect("it has not run").set_direct_apply(apply);
        self
    }

    /// Returns the thread's runtime, on which the tasks that read messages from peers are spawned.
    pub fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    /// Runs the consensus loop until it stops. The loop is then stored again, so that its channels stay open until
    /// `self` is dropped. It runs as a task, so that other tasks on this thread can wake it without a system call.
    ///
    /// # Errors
    /// The error that stopped the consensus loop.
    pub fn run(&mut self) -> Result<(), Error> {
        let mut consensus = self.consensus.take().expect("it runs once");
        let task = self.runtime.spawn(async move {
            let result = consensus.run().await;
            (consensus, result)
        });
        let (consensus, result) = self.runtime.block_on(task).expect("a panic ends the process");
        self.consensus = Some(consensus);
        result
    }
}
