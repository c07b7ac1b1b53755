//! Saves a snapshot from a server or from standard input. The data goes to a `.part` file, which is renamed only after
//! it is complete, verified and fsynced.

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use futures_util::stream::{self, StreamExt};

use crate::net::client::{self, EtcdClient};
use crate::state::etcd_files;
use crate::storage::disk::{fsync_parent, private_file};
use crate::tools::terminal::{self, ByteProgress};
use crate::tools::utl::check_file;
use crate::wire::etcdserverpb::SnapshotRequest;

/// How many bytes are written between fsyncs. A single fsync at the end would stall a server on the same disk for too
/// long.
pub(crate) const SYNC_BYTES: usize = 8 << 20;
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(10);
const STANDARD_OUTPUT: &str = "/dev/stdout";
/// A snapshot ends with the SHA-256 of its data.
const DIGEST_BYTES: usize = 32;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SaveError {
    #[error("cannot get a snapshot from the server: {0}")]
    Client(#[from] client::Error),
    #[error(transparent)]
    File(#[from] etcd_files::Error),
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
    #[error(
        "a terminal would corrupt the snapshot: redirect the output, and run kubectl or docker without --tty"
    )]
    Terminal,
    #[error("the snapshot does not match its digest: discard the output, and try again")]
    Damaged,
}

/// Verifies the trailing digest of a snapshot while it arrives.
pub(crate) struct DigestCheck {
    digest: Context,
    /// The last bytes received, which are the digest if no more follow.
    held: Vec<u8>,
}

impl Default for DigestCheck {
    fn default() -> Self {
        Self { digest: Context::new(&SHA256), held: Vec::new() }
    }
}

impl DigestCheck {
    /// Takes the next chunk of the snapshot, and writes the bytes that cannot be part of the digest to `output`.
    pub fn write_data(&mut self, blob: &[u8], output: &mut impl Write) -> io::Result<()> {
        self.held.extend_from_slice(blob);
        let data = self.held.drain(..self.held.len().saturating_sub(DIGEST_BYTES));
        self.digest.update(data.as_slice());
        output.write_all(data.as_slice())
    }

    /// Returns the snapshot's digest, or `None` if it does not match the data.
    pub fn finish(self) -> Option<Vec<u8>> {
        (self.digest.finish().as_ref() == self.held).then_some(self.held)
    }
}

/// Saves the server's snapshot to `path`, and returns the text to print. The client's timeout applies to the whole
/// transfer.
pub(crate) async fn save_to(client: &EtcdClient, path: &Path) -> Result<String, SaveError> {
    if path == Path::new(STANDARD_OUTPUT) {
        return client.run_with_timeout(fetch_to_output(client)).await.map(|()| String::new());
    }
    let version = complete(path, client.run_with_timeout(fetch_to_file(client, &part_path(path))).await)?;
    let version = if version.is_empty() { version } else { format!("Server version {version}\n") };
    Ok(format!("Snapshot saved at {}\n{version}", path.display()))
}

/// Saves a snapshot from standard input to `path`, and returns the text to print.
pub(super) fn receive(path: &Path) -> Result<String, SaveError> {
    let part = part_path(path);
    let written = recreate_private(&part).and_then(|mut file| {
        io::copy(&mut io::stdin().lock(), &mut file)?;
        file.sync_all()
    });
    complete(path, written.map_err(io_error(&part)))?;
    Ok(format!("Snapshot saved at {}\n", path.display()))
}

fn part_path(path: &Path) -> PathBuf {
    let mut part = path.as_os_str().to_owned();
    part.push(".part");
    part.into()
}

/// Renames the `.part` file to `path` if it was written completely and its digest is valid. Removes it on any failure.
fn complete<T>(path: &Path, written: Result<T, SaveError>) -> Result<T, SaveError> {
    let part = part_path(path);
    let saved = written.and_then(|result| {
        check_file(&part)?;
        fs::rename(&part, path).and_then(|()| fsync_parent(path)).map_err(io_error(path))?;
        Ok(result)
    });
    if saved.is_err()
        && let Err(error) = fs::remove_file(part)
    {
        tracing::debug!(%error, "cannot remove the partial file");
    }
    saved
}

async fn fetch_to_file(client: &EtcdClient, part: &Path) -> Result<String, SaveError> {
    let (mut file, mut unsynced) = (recreate_private(part).map_err(io_error(part))?, 0);
    let write = |blob: &[u8]| {
        file.write_all(blob).map_err(io_error(part))?;
        unsynced += blob.len();
        if unsynced >= SYNC_BYTES {
            unsynced = 0;
            file.sync_data().map_err(io_error(part))?;
        }
        Ok(())
    };
    let version = fetch(client, write).await?;
    file.sync_all().map_err(io_error(part))?;
    Ok(version)
}

/// Streams the snapshot to standard output, without using disk space. The trailing digest is withheld until it is
/// verified, so a failed transfer never looks complete.
async fn fetch_to_output(client: &EtcdClient) -> Result<(), SaveError> {
    let (mut output, failed) = (io::stdout(), io_error(Path::new(STANDARD_OUTPUT)));
    if output.is_terminal() {
        return Err(SaveError::Terminal);
    }
    let mut check = DigestCheck::default();
    fetch(client, |blob| check.write_data(blob, &mut output).map_err(&failed)).await?;
    let digest = check.finish().ok_or(SaveError::Damaged)?;
    output.write_all(&digest).and_then(|()| output.flush()).map_err(failed)
}

/// Passes each chunk of the server's snapshot to `write`. Returns the server version from the responses.
async fn fetch(
    client: &EtcdClient,
    mut write: impl FnMut(&[u8]) -> Result<(), SaveError>,
) -> Result<String, SaveError> {
    let mut version = String::new();
    let mut blobs = client.open(SnapshotRequest {}, || stream::empty().boxed()).await?;
    let (mut progress, mut received) = (ByteProgress::new("receiving the snapshot"), 0);
    let mut next = tokio::select! {
        first = blobs.next() => first?,
        never = print_wait_notice() => never,
    };
    while let Some(response) = next {
        write(&response.blob)?;
        received += response.blob.len() as u64;
        progress.set(received, received.saturating_add(response.remaining_bytes));
        version = response.version;
        next = blobs.next().await?;
    }
    Ok(version)
}

async fn print_wait_notice() -> ! {
    tokio::time::sleep(WAIT_NOTICE_DELAY).await;
    terminal::print_stderr(
        "waiting for the server, which may read its whole store before it sends the first byte",
    );
    std::future::pending().await
}

/// Creates a file that only its owner can read. An existing file is removed first, because reusing it would keep its
/// permissions and any open readers.
fn recreate_private(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => private_file().create_new(true).open(path),
    }
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> SaveError {
    move |source| SaveError::Io { path: path.display().to_string(), source }
}
