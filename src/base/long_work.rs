//! Runs the long work of clients on blocking threads, a few jobs at a time. More threads would take the cores from
//! short requests. A job whose caller leaves while it waits never starts.

use std::sync::LazyLock;
use std::thread::available_parallelism;

use tokio::sync::Semaphore;
use tonic::Status;

/// Half of the cores. There are at least two slots, so that one long sort does not stop all lists.
static READS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new((available_parallelism().map_or(1, usize::from) / 2).max(2)));
/// A hash reads the whole store. It would keep a slot of the reads for too long.
static HASHES: Semaphore = Semaphore::const_new(1);
/// Scrapes take milliseconds, and must not wait for reads.
static SCRAPES: Semaphore = Semaphore::const_new(1);

pub(crate) async fn read<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    run(&READS, job).await
}

pub(crate) async fn hash<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    run(&HASHES, job).await
}

pub(crate) async fn scrape<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    run(&SCRAPES, job).await
}

async fn run<T: Send + 'static>(
    slots: &'static Semaphore,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let slot = slots.acquire().await;
    let done = tokio::task::spawn_blocking(move || {
        let _slot = slot;
        job()
    });
    done.await.map_err(|error| Status::internal(format!("decklog: the task was aborted: {error}")))
}
