//! The backup target: a store of whole, immutable objects, implemented by a directory or an S3 bucket.

mod directory;
mod mounts;
mod s3;

use std::io;

use bytes::Bytes;

use super::{Error, PROBE};
use crate::config::{AwsVariables, BackupLocation};
use directory::BackupDirectory;
use s3::BackupBucket;

/// Approximate total size of the objects that are fetched from S3 concurrently. `MAX_CONCURRENT_FETCHES` limits their
/// number.
const FETCH_BATCH_BYTES: usize = 16 << 20;
const MAX_CONCURRENT_FETCHES: usize = 32;

/// The directory or bucket that holds a backup. Object names are paths relative to the root of the backup.
pub(super) enum ArchiveTarget {
    Directory(BackupDirectory),
    S3(Box<BackupBucket>),
}

impl ArchiveTarget {
    /// Enables retries of failed S3 reads: once S3 has responded, a failed read is retried for several minutes and
    /// reported to `warn`. This suits command-line tools, which would otherwise have to start over. A Decklog server
    /// has its own retries, and must report failures immediately.
    pub fn wait_out_outages(&mut self, warn: fn(&str)) {
        if let Self::S3(bucket) = self {
            bucket.wait_out_outages(warn);
        }
    }

    pub fn open(location: &BackupLocation, variables: &AwsVariables) -> Result<Self, Error> {
        Ok(match location {
            BackupLocation::Directory(path) => Self::Directory(BackupDirectory(path.clone())),
            BackupLocation::S3 { bucket, prefix } => {
                Self::S3(Box::new(BackupBucket::open(bucket, prefix, variables)?))
            }
        })
    }

    /// Creates an object atomically and durably. Writers that compete for a name must differ in their content.
    ///
    /// # Errors
    /// `Exists` if the name is taken.
    pub fn create(&self, name: &str, content: Bytes) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.create(name, &content),
            Self::S3(bucket) => match bucket.run(bucket.create(name, content.clone())) {
                // If a response is lost, the PUT is retried, and is then refused because of its own object. Only the
                // probe is created twice on purpose.
                Err(Error::Exists(_))
                    if name != PROBE && self.get(name).is_ok_and(|found| found == content) =>
                {
                    Ok(())
                }
                created => created,
            },
        }
    }

    pub fn get(&self, name: &str) -> Result<Bytes, Error> {
        match self {
            Self::Directory(directory) => directory.get(name),
            Self::S3(bucket) => bucket.run(bucket.get(name)),
        }
    }

    /// Fetches the named objects and returns them in order. S3 objects are fetched concurrently, because one day of the
    /// change log has thousands of small ones.
    pub fn get_each(
        &self,
        mut names: impl Iterator<Item = String>,
    ) -> impl Iterator<Item = Result<Bytes, Error>> {
        let mut batch_size = 2;
        let fetch = move || {
            let Self::S3(bucket) = self else { return Some(vec![self.get(&names.next()?)]) };
            let names: Vec<String> = names.by_ref().take(batch_size).collect();
            let all = futures_util::future::join_all(names.iter().map(|name| bucket.get(name)));
            let objects = bucket.run(all);
            let largest = objects.iter().flatten().map(Bytes::len).max().unwrap_or_default();
            batch_size =
                (FETCH_BATCH_BYTES / largest.max(1)).clamp(2, MAX_CONCURRENT_FETCHES.min(2 * batch_size));
            (!names.is_empty()).then_some(objects)
        };
        std::iter::from_fn(fetch).flatten()
    }

    pub fn exists(&self, name: &str) -> Result<bool, Error> {
        match self {
            Self::Directory(directory) => directory.exists(name),
            Self::S3(bucket) => bucket.run(bucket.exists(name)),
        }
    }

    /// Lists the objects and subdirectories in a directory, without their parent path. A missing directory is treated
    /// as empty.
    pub fn children(&self, name: &str) -> Result<Vec<String>, Error> {
        match self {
            Self::Directory(directory) => directory.children(name),
            Self::S3(bucket) => bucket.run(bucket.children(name)),
        }
    }

    /// Removes the objects `children` from the directory `name`. The directory is removed with its last object.
    pub fn remove(&self, name: &str, children: &[String]) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.remove(name, children),
            Self::S3(bucket) => bucket.run(bucket.remove(name, children)),
        }
    }
}

/// Runs a future to completion on a thread that has no Tokio runtime.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let output = runtime.block_on(future);
    // Dropping the runtime would block on any DNS lookup that is still running, even though its request has timed out.
    runtime.shutdown_background();
    Ok(output)
}
