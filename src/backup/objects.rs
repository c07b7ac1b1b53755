//! The object operations that a backup needs from its target. `ArchiveTarget` implements them for directories and S3,
//! and the simulation tests implement them in memory.

use std::time::Duration;

use bytes::Bytes;

use super::Error;
use super::destination::ArchiveTarget;

pub(crate) type ObjectIter<'a> = Box<dyn Iterator<Item = Result<Bytes, Error>> + 'a>;

/// A store of whole, immutable backup objects. The operations are documented on `ArchiveTarget`.
pub(crate) trait ObjectTarget: Send + Sync {
    fn create(&self, name: &str, content: Bytes) -> Result<(), Error>;
    fn get(&self, name: &str) -> Result<Bytes, Error>;
    fn get_each<'a>(&'a self, names: Box<dyn Iterator<Item = String> + 'a>) -> ObjectIter<'a>;
    fn exists(&self, name: &str) -> Result<bool, Error>;
    fn children(&self, name: &str) -> Result<Vec<String>, Error>;
    fn remove(&self, name: &str, children: &[String]) -> Result<(), Error>;
    fn is_directory(&self) -> bool;
    /// Waits before a request is retried.
    fn pause(&self, time: Duration);
}

impl ObjectTarget for ArchiveTarget {
    fn create(&self, name: &str, content: Bytes) -> Result<(), Error> {
        Self::create(self, name, content)
    }

    fn get(&self, name: &str) -> Result<Bytes, Error> {
        Self::get(self, name)
    }

    fn get_each<'a>(&'a self, names: Box<dyn Iterator<Item = String> + 'a>) -> ObjectIter<'a> {
        Box::new(Self::get_each(self, names))
    }

    fn exists(&self, name: &str) -> Result<bool, Error> {
        Self::exists(self, name)
    }

    fn children(&self, name: &str) -> Result<Vec<String>, Error> {
        Self::children(self, name)
    }

    fn remove(&self, name: &str, children: &[String]) -> Result<(), Error> {
        Self::remove(self, name, children)
    }

    fn is_directory(&self) -> bool {
        matches!(self, Self::Directory(_))
    }

    fn pause(&self, time: Duration) {
        std::thread::park_timeout(time);
    }
}
