//! The consensus thread. Its runtime runs the consensus loop, and the tasks that read messages from other members.

use std::io;

use tokio::runtime::{Builder, Handle};

use super::thread_runtime::ThreadRuntime;
use crate::pipeline::consensus::{DirectApply, Error, Loop};

/// The consensus loop, before and after it runs.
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

    /// The runtime for tasks that read messages from other members.
    pub fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    /// Runs the loop to its end, and keeps it. The loop is a task, so other tasks of its thread wake it without a
    /// system call.
    ///
    /// # Errors
    /// The loop's.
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
