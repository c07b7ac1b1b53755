//! Saves the snapshot of a server. The file gets its name only when it is complete, checked and synced.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};

use crate::net::client::{self, EtcdClient};
use crate::state::etcd_files;
use crate::storage::disk::{private_file, sync_name};
use crate::tools::terminal::{self, ByteProgress};
use crate::tools::utl::check_file;
use crate::wire::etcdserverpb::SnapshotRequest;

/// Bytes between two syncs. One sync at the end would block a server on the same disk for too long.
const SYNC_BYTES: usize = 8 << 20;
const USUAL_SILENCE: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(crate) enum SaveError {
    #[error("cannot get a snapshot from the server: {0}")]
    Client(#[from] client::Error),
    #[error(transparent)]
    File(#[from] etcd_files::Error),
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
}

/// Returns the text to print. The client's time limit applies to the whole transfer.
pub(crate) async fn save_to(client: &EtcdClient, path: &Path) -> Result<String, SaveError> {
    let mut part = path.as_os_str().to_owned();
    part.push(".part");
    let part = Path::new(&part);
    let saved = client.within_limit(fetch(client, part)).await.and_then(|version| {
        check_file(part)?;
        fs::rename(part, path).and_then(|()| sync_name(path)).map_err(at(path))?;
        Ok(version)
    });
    if saved.is_err()
        && let Err(error) = fs::remove_file(part)
    {
        tracing::debug!(%error, "cannot remove the partial file");
    }
    let version = saved?;
    let version = if version.is_empty() { version } else { format!("Server version {version}\n") };
    Ok(format!("Snapshot saved at {}\n{version}", path.display()))
}

/// Returns the version that the server sends.
async fn fetch(client: &EtcdClient, part: &Path) -> Result<String, SaveError> {
    let (mut file, mut unsynced, mut version) = (create_anew(part).map_err(at(part))?, 0, String::new());
    let mut blobs = client.open(SnapshotRequest {}, || stream::empty().boxed()).await?;
    let (mut progress, mut received) = (ByteProgress::new("receiving the snapshot"), 0);
    let mut next = tokio::select! {
        first = blobs.next() => first?,
        never = explain_silence() => match never {},
    };
    while let Some(answer) = next {
        file.write_all(&answer.blob).map_err(at(part))?;
        unsynced += answer.blob.len();
        if unsynced >= SYNC_BYTES {
            unsynced = 0;
            file.sync_data().map_err(at(part))?;
        }
        received += answer.blob.len() as u64;
        progress.set(received, received.saturating_add(answer.remaining_bytes));
        version = answer.version;
        next = blobs.next().await?;
    }
    file.sync_all().map_err(at(part))?;
    Ok(version)
}

async fn explain_silence() -> Infallible {
    tokio::time::sleep(USUAL_SILENCE).await;
    terminal::print_error(
        "waiting for the server, which may read its whole store before it sends the first byte",
    );
    std::future::pending().await
}

/// Creates a file that only its owner can read. An earlier file of this name would keep its mode and its readers.
fn create_anew(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => private_file().create_new(true).open(path),
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> SaveError {
    move |source| SaveError::Io { path: path.display().to_string(), source }
}
