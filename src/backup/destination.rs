//! The place of a backup: a store of whole objects, which a folder and S3 both provide.

mod directory;
mod mounts;
mod s3;

use std::io;

use bytes::Bytes;

use super::Error;
use crate::config::{AwsVariables, BackupLocation};
use directory::BackupDirectory;
use s3::BackupBucket;

/// A reader fetches objects of about this total size at once, and at most `MAX_AT_ONCE` of them.
const FETCH_BATCH_BYTES: usize = 16 << 20;
const MAX_CONCURRENT_FETCHES: usize = 32;

/// Names are paths below the top of the backup.
pub(super) enum ArchiveTarget {
    Directory(BackupDirectory),
    S3(Box<BackupBucket>),
}

impl ArchiveTarget {
    /// Once S3 has answered, reads that fail are repeated for minutes, and `warn` is told why. This suits a command, which
    /// would have to begin again. A server has its own retries, and must report failures at once.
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

    /// Creates an object, whole and durable.
    ///
    /// # Errors
    /// `Exists` if the name is taken.
    pub fn create(&self, name: &str, content: Bytes) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.create(name, &content),
            Self::S3(bucket) => bucket.run(bucket.create(name, content)),
        }
    }

    pub fn get(&self, name: &str) -> Result<Bytes, Error> {
        match self {
            Self::Directory(directory) => directory.get(name),
            Self::S3(bucket) => bucket.run(bucket.get(name)),
        }
    }

    /// The objects with these names, in order. Several are fetched at once, because a day has thousands of small ones.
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
            Some(objects).filter(|_| !names.is_empty())
        };
        std::iter::from_fn(fetch).flatten()
    }

    pub fn exists(&self, name: &str) -> Result<bool, Error> {
        match self {
            Self::Directory(directory) => directory.exists(name),
            Self::S3(bucket) => bucket.run(bucket.exists(name)),
        }
    }

    /// The last parts of the names of all objects and folders in a folder. A missing folder is empty.
    pub fn children(&self, name: &str) -> Result<Vec<String>, Error> {
        match self {
            Self::Directory(directory) => directory.children(name),
            Self::S3(bucket) => bucket.run(bucket.children(name)),
        }
    }

    /// Removes these objects of a folder. The folder disappears with its last object.
    pub fn remove(&self, name: &str, children: &[String]) -> Result<(), Error> {
        match self {
            Self::Directory(directory) => directory.remove(name, children),
            Self::S3(bucket) => bucket.run(bucket.remove(name, children)),
        }
    }
}

/// Waits for a future on a thread that has no runtime.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let output = runtime.block_on(future);
    // Dropping it would wait for the lookup of a name that has already timed out.
    runtime.shutdown_background();
    Ok(output)
}
