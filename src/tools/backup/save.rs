//! Saves the snapshot of a server. The file gets its name only when it is complete, checked and synced.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use futures_util::stream::{self, StreamExt};

use crate::net::client::{self, EtcdClient};
use crate::state::etcd_files::{self, check_digest};
use crate::storage::disk::{private_file, sync_name};
use crate::tools::console;
use crate::wire::etcdserverpb::SnapshotRequest;

/// Bytes between two syncs. One sync at the end would block a server on the same disk for too long.
const SYNC_BYTES: usize = 8 << 20;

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
        check_digest(part)?;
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
    let bar = console::progress(0, "{decimal_bytes}/{decimal_total_bytes}");
    while let Some(answer) = blobs.next().await? {
        file.write_all(&answer.blob).map_err(at(part))?;
        unsynced += answer.blob.len();
        if unsynced >= SYNC_BYTES {
            unsynced = 0;
            file.sync_data().map_err(at(part))?;
        }
        bar.inc(answer.blob.len() as u64);
        bar.set_length(bar.position().saturating_add(answer.remaining_bytes));
        version = answer.version;
    }
    file.sync_all().map_err(at(part))?;
    Ok(version)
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
