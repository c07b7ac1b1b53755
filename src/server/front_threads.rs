//! The front-end threads, which serve clients. Each has its own connections and its own tokio runtime.

use std::thread::{Builder, JoinHandle, available_parallelism};

use tokio::sync::watch;

use super::thread_runtime::ThreadRuntime;
use crate::base::budget::Account;

/// More front-end threads would not help, because the later pipeline stages then limit throughput.
const MAX_THREADS: usize = 16;

/// Returns the number of front-end threads: one per two cores, because the later pipeline stages also need cores. With
/// fewer threads, each wake-up serves more connections, and wake-ups are a large part of a request's cost. Measured
/// with 100 clients on two cores, the lower thread count makes puts take an eighth longer, while gets need a fifth less
/// CPU.
pub fn count() -> usize {
    available_parallelism().map_or(1, usize::from).div_ceil(2).min(MAX_THREADS)
}

/// Starts one thread for each queue of accepted connections. A thread drops its remaining connections when the sender
/// of `stopping` is dropped. Those connections would otherwise keep the store open in a process that outlives the
/// server.
pub fn begin<Q, F>(
    queues: Vec<Q>,
    stopping: &watch::Receiver<bool>,
    mut serve: impl FnMut(Q) -> F,
) -> std::io::Result<Vec<JoinHandle<()>>>
where
    F: Future<Output = ()> + Send + 'static,
{
    let start_thread = |(number, queue)| {
        let (serve, mut stopping) = (serve(queue), stopping.clone());
        // Poll tasks that other threads woke first, so that all replies of a batch are ready before a connection writes
        // them.
        let runtime =
            tokio::runtime::Builder::new_current_thread().global_queue_interval(1).enable_all().build()?;
        let runtime = ThreadRuntime::from(runtime);
        Builder::new().name(format!("front-{number}")).spawn(move || {
            Account::require_on_this_thread();
            runtime.block_on(async {
                tokio::select! {
                    () = serve => {}
                    _sender_is_gone = stopping.wait_for(|_| false) => {}
                }
            });
        })
    };
    queues.into_iter().enumerate().map(start_thread).collect()
}
