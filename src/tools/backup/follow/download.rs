//! Downloads one snapshot to a temporary file. While a download runs, etcd cannot reuse freed pages, and a
//! defragmentation waits for it with all writes blocked. A download is therefore cancelled at the first sign of harm.

use std::convert::Infallible;
use std::fs::File;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use prost::Message;
use tokio::time::sleep;

use super::connection::Connection;
use super::error::{Error, SourceError};
use super::feed::Feed;
use crate::net::client::StreamedCall;
use crate::tools::snapshot::{DigestCheck, SYNC_BYTES};
use crate::tools::{temporary, terminal};
use crate::wire::etcdserverpb::{SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse};

const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The temporary directory may be on etcd's disk. A download leaves this much free for etcd's WAL, plus the size of the
/// database for a defragmentation.
const RESERVED_BYTES: u64 = 128 << 20;

/// A download whose preconditions hold.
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

    /// Returns the verified snapshot. It blocks on disk writes, so it must run on a thread of its own.
    pub async fn run(self, feed: &Feed, timeout: Duration) -> Result<File, Error> {
        let started = Instant::now();
        let received = tokio::select! {
            received = self.receive(&feed.connection, timeout) => received,
            Err(error) = self.watch_growth(&feed.connection) => Err(error),
            () = feed.closed() => Err(SourceError::WatchEnded.into()),
            () = sleep(timeout) => Err(Error::SnapshotTimeout(timeout)),
        };
        match received {
            // The server enforces the same deadline, and its error does not name the flag.
            Err(Error::Source(_)) if started.elapsed() >= timeout => Err(Error::SnapshotTimeout(timeout)),
            received => received.map(|()| self.file),
        }
    }

    async fn receive(&self, connection: &Connection, timeout: Duration) -> Result<(), Error> {
        let mut responses =
            connection.stream(SnapshotRequest::PATH, stream::iter([Bytes::new()]), Some(timeout)).await?;
        let progress =
            terminal::progress(self.bytes, "downloading a snapshot: {decimal_bytes}/{decimal_total_bytes}");
        let mut check = DigestCheck::default();
        let mut unsynced = 0;
        while let Some(message) = responses.message().await.map_err(SourceError::from)? {
            let response = SnapshotResponse::decode(message).map_err(SourceError::from)?;
            check.write_data(&response.blob, &mut &self.file).map_err(Error::SnapshotFile)?;
            progress.inc(response.blob.len() as u64);
            progress.set_length(progress.position().saturating_add(response.remaining_bytes));
            // The file need not be durable, but writing it back all at once would stall etcd's fsyncs on the same disk.
            unsynced += response.blob.len();
            if unsynced >= SYNC_BYTES {
                unsynced = 0;
                self.file.sync_data().map_err(Error::SnapshotFile)?;
            }
        }
        check.finish().map(drop).ok_or(Error::SnapshotDigest)
    }

    /// Fails before the database's growth can raise a NOSPACE alarm. Older etcd versions do not report their quota.
    async fn watch_growth(&self, connection: &Connection) -> Result<Infallible, Error> {
        loop {
            sleep(STATUS_INTERVAL).await;
            let StatusResponse { db_size, db_size_quota, .. } = checked_status(connection).await?;
            if db_size_quota > 0 && db_size >= db_size_quota / 10 * 9 && db_size.unsigned_abs() > self.bytes {
                return Err(Error::NearQuota);
            }
        }
    }
}

async fn checked_status(connection: &Connection) -> Result<StatusResponse, Error> {
    let status = connection.call(StatusRequest {}).await?;
    connection.check_cluster(status.header.as_ref())?;
    if status.errors.iter().any(|error| error.contains("CORRUPT")) { Err(Error::Corrupt) } else { Ok(status) }
}
