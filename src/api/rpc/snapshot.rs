//! The Maintenance.Snapshot RPC, which streams this member's state as an etcd database file, split into blobs. The last
//! blob is the SHA-256 digest of the file.

use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::state::etcd_files::{Export, STORAGE_VERSION};
use crate::state::snapshot::{Error, SnapshotSource};
use crate::wire::etcdserverpb::SnapshotResponse;

/// The size of a snapshot blob, as in etcd.
const BLOB_BYTES: usize = 32 << 10;
/// The maximum number of blobs that are queued for the client.
const MAX_QUEUED_BLOBS: usize = 16;
/// The maximum number of concurrent snapshots. Each uses a thread, and keeps deleted data in the store until it
/// finishes.
pub const MAX_SNAPSHOTS: usize = 16;
/// A snapshot is aborted if its client reads nothing for this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(300);

type Blob = Result<SnapshotResponse, Status>;

/// Streams a snapshot from a blocking thread, at the pace at which the client reads it.
pub fn stream(source: SnapshotSource, permit: OwnedSemaphorePermit) -> ReceiverStream<Blob> {
    let (sender, blobs) = mpsc::channel(MAX_QUEUED_BLOBS + 1);
    // Reserve a queue slot for an error. A client that has stopped reading then still gets the error, and the thread
    // does not have to wait for that client again.
    let error_slot = sender.clone().try_reserve_owned().expect("the queue is new");
    tokio::task::spawn_blocking(move || {
        let client = Client { sender, timeout: CLIENT_TIMEOUT };
        let sent = send(&Export::new(source), &client);
        if let Err(error) = sent
            && !client.sender.is_closed()
        {
            tracing::warn!(%error, "cannot send the whole snapshot");
            error_slot.send(Err(Status::unknown(format!("decklog: {error}"))));
        }
        drop(permit);
    });
    ReceiverStream::new(blobs)
}

struct Client {
    sender: mpsc::Sender<Blob>,
    timeout: Duration,
}

impl Client {
    fn send(&self, blob: Blob) -> Result<(), Error> {
        let sent = Handle::current().block_on(self.sender.send_timeout(blob, self.timeout));
        sent.map_err(|_unsent| Error::Expired)
    }
}

fn send(export: &Export, client: &Client) -> Result<(), Error> {
    let layout = export.layout()?;
    let digest = Context::new(&SHA256);
    let mut blobs = Blobs { partial: BytesMut::new(), remaining: layout.bytes(), digest, client };
    blobs.push(&layout.encode())?;
    let written = export.write(&mut |pages| blobs.push(&pages))?;
    if written != layout {
        return Err(Error::Damaged("it changed while being read".to_owned()));
    }
    blobs.finish()
}

struct Blobs<'a> {
    partial: BytesMut,
    /// The number of bytes of the database file that have not been sent yet.
    remaining: u64,
    digest: Context,
    client: &'a Client,
}

impl Blobs<'_> {
    fn push(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.digest.update(bytes);
        self.partial.extend_from_slice(bytes);
        while self.partial.len() >= BLOB_BYTES {
            let blob = self.partial.split_to(BLOB_BYTES).freeze();
            self.send(blob)?;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), Error> {
        let last = self.partial.split().freeze();
        if !last.is_empty() {
            self.send(last)?;
        }
        let digest = Bytes::copy_from_slice(self.digest.clone().finish().as_ref());
        self.send_blob(digest)
    }

    fn send(&mut self, blob: Bytes) -> Result<(), Error> {
        self.remaining = self.remaining.saturating_sub(blob.len() as u64);
        self.send_blob(blob)
    }

    fn send_blob(&self, blob: Bytes) -> Result<(), Error> {
        let version = STORAGE_VERSION.to_owned();
        let response = SnapshotResponse { header: None, remaining_bytes: self.remaining, blob, version };
        self.client.send(Ok(response))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_that_reads_nothing_times_out() {
        let (sender, mut blobs) = mpsc::channel(1);
        let sent = tokio::task::spawn_blocking(|| {
            let client = Client { sender, timeout: Duration::from_millis(10) };
            [(); 2].map(|()| client.send(Ok(SnapshotResponse::default())))
        });
        let sent = sent.await.expect("no panic");
        assert!(matches!(sent, [Ok(()), Err(Error::Expired)]), "{sent:?}");
        assert!(blobs.recv().await.is_some_and(|blob| blob.is_ok()));
    }
}
