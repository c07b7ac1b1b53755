//! Downloads one snapshot to a temporary file. While a download runs, etcd cannot reuse freed pages, and a
//! defragmentation waits for it with all writes blocked. A download is therefore cancelled if it takes too long, if the
//! member stalls, or if the database approaches its quota.

use std::fs::File;
use std::sync::Arc;
use std::thread::Builder;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::connection::Connection;
use super::error::{Error, SourceError};
use super::feed::Feed;
use crate::base::system;
use crate::net::client::StreamedCall;
use crate::tools::snapshot::{DigestCheck, SYNC_BYTES};
use crate::tools::{temporary, terminal};
use crate::wire::etcdserverpb::{SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse};

/// If a download over TLS still runs this long after its timeout, the process is assumed to be frozen, and is killed.
const KILL_DELAY: Duration = Duration::from_secs(5);
const QUEUED_CHUNKS: usize = 16;
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The temporary directory may be on etcd's disk. A download leaves this much free for etcd's WAL, plus the size of the
/// database for a defragmentation.
const RESERVED_BYTES: u64 = 128 << 20;

/// A download that has passed the checks of `prepare`, and has not started yet.
pub(super) struct Download {
    file: File,
    /// The size of the member's database before the download.
    pub bytes: u64,
}

impl Download {
    /// Checks that the member's data can be trusted, and that there is space for it.
    pub async fn prepare(connection: &Connection) -> Result<Self, Error> {
        let bytes = checked_status(connection).await?.db_size.unsigned_abs();
        Ok(Self {
            file: temporary::unlinked_file(bytes.saturating_mul(2).saturating_add(RESERVED_BYTES))?,
            bytes,
        })
    }

    /// Downloads the snapshot, verifies its digest, and returns the file. The calling thread writes the file and draws
    /// the progress bar, both of which can block indefinitely. The stream therefore runs on `runtime`, where it can
    /// still be cancelled before etcd's database grows too large.
    pub fn run(self, runtime: &Handle, feed: Arc<Feed>, timeout: Duration) -> Result<File, Error> {
        let Self { mut file, bytes } = self;
        let (sender, mut chunks) = mpsc::channel(QUEUED_CHUNKS);
        let receiving =
            runtime.spawn(async move { receive_unless_harmful(&feed, sender, bytes, timeout).await });
        let progress =
            terminal::progress(bytes, "downloading a snapshot: {decimal_bytes}/{decimal_total_bytes}");
        let mut check = DigestCheck::default();
        let mut unsynced = 0;
        while let Some(SnapshotResponse { blob, remaining_bytes, .. }) = chunks.blocking_recv() {
            check.write_data(&blob, &mut file).map_err(Error::SnapshotFile)?;
            progress.inc(blob.len() as u64);
            progress.set_length(progress.position().saturating_add(remaining_bytes));
            // The file need not be durable, but writing it back all at once would stall etcd's fsyncs on the same disk.
            unsynced += blob.len();
            if unsynced >= SYNC_BYTES {
                unsynced = 0;
                file.sync_data().map_err(Error::SnapshotFile)?;
            }
        }
        runtime.block_on(receiving).expect("a panic aborts the process")?;
        check.finish().map(|_digest| file).ok_or(Error::SnapshotDigest)
    }
}

/// Streams the snapshot of a database of `bytes` into `chunks`. Cancels it on a timeout, a stall or dangerous growth.
async fn receive_unless_harmful(
    feed: &Feed,
    chunks: mpsc::Sender<SnapshotResponse>,
    bytes: u64,
    timeout: Duration,
) -> Result<(), Error> {
    // Over TLS, etcd ignores the deadline of a client that has stopped reading, and its database grows until NOSPACE.
    // A frozen process cannot close its connection, so the kernel must do that by killing it.
    let _disarm = feed.connection.is_tls.then(|| kill_unless_dropped(timeout + KILL_DELAY)).transpose()?;
    let started = Instant::now();
    let received = tokio::select! {
        received = receive(&feed.connection, chunks, timeout) => received.map_err(Error::from),
        Err(error) = watch_growth(&feed.connection, bytes) => Err(error),
        () = feed.closed() => Err(SourceError::WatchEnded.into()),
        () = sleep(timeout) => Err(Error::SnapshotTimeout(timeout)),
    };
    match received {
        // The server enforces the same deadline and may report it first. Replace its error with one that names
        // `--snapshot-timeout`.
        Err(Error::Source(_)) if started.elapsed() >= timeout => Err(Error::SnapshotTimeout(timeout)),
        received => received,
    }
}

/// Kills this process after `delay`, unless the returned value is dropped first. The kernel timer is held by a
/// dedicated thread, because it cannot move between threads as an async task may.
fn kill_unless_dropped(delay: Duration) -> Result<oneshot::Sender<()>, Error> {
    let (disarm, disarmed) = oneshot::channel();
    let wait = move || {
        if let Err(error) = system::with_kill_timer(delay, || disarmed.blocking_recv().unwrap_or_default()) {
            tracing::warn!(%error, "cannot limit the download if this process freezes");
        }
    };
    Builder::new().name("backup-deadline".to_owned()).spawn(wait).map(|_| disarm).map_err(Error::System)
}

/// Streams a snapshot into `chunks`, until it is complete or the receiver has failed.
async fn receive(
    connection: &Connection,
    chunks: mpsc::Sender<SnapshotResponse>,
    timeout: Duration,
) -> Result<(), SourceError> {
    let mut responses =
        connection.stream(SnapshotRequest::PATH, stream::iter([Bytes::new()]), Some(timeout)).await?;
    while let Some(message) = responses.message().await? {
        if chunks.send(SnapshotResponse::decode(message)?).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Polls the member's status during a download, and fails if the database has grown to 90% of its quota, before it can
/// raise a NOSPACE alarm. Older etcd versions do not report their quota, so they lack this protection.
async fn watch_growth(connection: &Connection, initial_bytes: u64) -> Result<!, Error> {
    loop {
        sleep(STATUS_INTERVAL).await;
        let StatusResponse { db_size, db_size_quota, .. } = checked_status(connection).await?;
        if db_size_quota > 0 && db_size >= db_size_quota / 10 * 9 && db_size.unsigned_abs() > initial_bytes {
            return Err(Error::NearQuota);
        }
    }
}

async fn checked_status(connection: &Connection) -> Result<StatusResponse, Error> {
    let status = connection.call(StatusRequest {}).await?;
    connection.check_cluster(status.header.as_ref())?;
    if status.errors.iter().any(|error| error.contains("CORRUPT")) { Err(Error::Corrupt) } else { Ok(status) }
}
