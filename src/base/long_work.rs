//! Runs long client requests on blocking threads, a few at a time. More threads would take CPU time from short
//! requests. A job never starts if its caller is cancelled while waiting for a slot.

use std::sync::LazyLock;
use std::thread::available_parallelism;

use tokio::sync::Semaphore;
use tonic::Status;

/// Limits the number of concurrent long reads to one per two cores. It allows at least two, so that sorting one large
/// range response does not block all other large ranges.
static READS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new((available_parallelism().map_or(1, usize::from) / 2).max(2)));
/// Allows one hash of the store at a time. Hashing reads the whole store, so it would block other long reads if it
/// shared their limit.
static HASHES: Semaphore = Semaphore::const_new(1);
/// Allows one metrics scrape at a time. Scrapes have their own limit, because they take only milliseconds and must not
/// wait for long reads.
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
