//! The Maintenance.Snapshot RPC, which streams this member's state as an etcd database file, split into blobs. The last
//! blob is the SHA-256 digest of the file.

use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::state::etcd_files::{Export, STORAGE_VERSION};
use crate::state::snapshot::{Error, SnapshotSource};
use crate::wire::etcdserverpb::SnapshotResponse;

/// The size of a snapshot blob, as in etcd.
const BLOB_BYTES: usize = 32 << 10;
/// Blobs are queued in groups of this many, because each queue item may wake two threads.
const GROUP_BLOBS: usize = 8;
/// The maximum number of groups of blobs that are queued for the client.
const MAX_QUEUED_GROUPS: usize = 2;
/// The maximum number of concurrent snapshots. Each uses a thread, and keeps deleted data in the store until it
/// finishes.
pub const MAX_SNAPSHOTS: usize = 16;
/// A snapshot is aborted if its client reads nothing for this long.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(300);

type Blob = Result<SnapshotResponse, Status>;

/// Streams a snapshot from a blocking thread, at the pace at which the client reads it.
pub fn stream(source: SnapshotSource, permit: OwnedSemaphorePermit) -> impl Stream<Item = Blob> {
    let (sender, groups) = mpsc::channel(MAX_QUEUED_GROUPS + 1);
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
            error_slot.send(vec![Err(Status::unknown(format!("decklog: {error}")))]);
        }
        drop(permit);
    });
    ReceiverStream::new(groups).flat_map(stream::iter)
}

struct Client {
    sender: mpsc::Sender<Vec<Blob>>,
    timeout: Duration,
}

impl Client {
    fn send(&self, group: Vec<Blob>) -> Result<(), Error> {
        let sent = Handle::current().block_on(self.sender.send_timeout(group, self.timeout));
        sent.map_err(|_unsent| Error::Expired)
    }
}

fn send(export: &Export, client: &Client) -> Result<(), Error> {
    let layout = export.layout()?;
    let digest = Context::new(&SHA256);
    let (partial, group) = (BytesMut::with_capacity(BLOB_BYTES), Vec::new());
    let mut blobs = Blobs { partial, group, remaining: layout.bytes(), digest, client };
    blobs.push(&layout.encode())?;
    let written = export.write(&mut |pages| blobs.push(&pages))?;
    if written != layout {
        return Err(Error::Damaged("it changed while being read".to_owned()));
    }
    blobs.finish()
}

struct Blobs<'a> {
    partial: BytesMut,
    group: Vec<Blob>,
    /// The number of bytes of the database file that are not in a complete blob yet.
    remaining: u64,
    digest: Context,
    client: &'a Client,
}

impl Blobs<'_> {
    fn push(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let (fitting, rest) = bytes.split_at(bytes.len().min(BLOB_BYTES - self.partial.len()));
            self.partial.extend_from_slice(fitting);
            bytes = rest;
            if self.partial.len() == BLOB_BYTES {
                self.close_blob();
            }
            if self.group.len() == GROUP_BLOBS {
                self.client.send(std::mem::take(&mut self.group))?;
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), Error> {
        if !self.partial.is_empty() {
            self.close_blob();
        }
        self.add(Bytes::copy_from_slice(self.digest.clone().finish().as_ref()));
        self.client.send(self.group)
    }

    fn close_blob(&mut self) {
        let blob = std::mem::replace(&mut self.partial, BytesMut::with_capacity(BLOB_BYTES)).freeze();
        self.digest.update(&blob);
        self.remaining = self.remaining.saturating_sub(blob.len() as u64);
        self.add(blob);
    }

    fn add(&mut self, blob: Bytes) {
        let version = STORAGE_VERSION.to_owned();
        self.group.push(Ok(SnapshotResponse {
            header: None,
            remaining_bytes: self.remaining,
            blob,
            version,
        }));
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
            [(); 2].map(|()| client.send(vec![Ok(SnapshotResponse::default())]))
        });
        let sent = sent.await.expect("no panic");
        assert!(matches!(sent, [Ok(()), Err(Error::Expired)]), "{sent:?}");
        assert!(blobs.recv().await.is_some_and(|group| group[0].is_ok()));
    }
}
