//! The commands that read a snapshot, or the database of a stopped etcd.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

use super::directory::is_decklog_dir;
use super::output::{OutputField, UtlOutputFormat};
use super::{Error, StatusOptions, only_file, wait_until_free};
use crate::state::etcd_files::{self, SnapshotStatus, check_digest, hash_kv};
use crate::tools::table;

/// Checks a snapshot, and returns its summary in the named format.
pub(crate) fn status(options: &StatusOptions, format: &str) -> Result<String, Error> {
    let path = only_file(&options.files, "status")?;
    options.unused.warn_if_given();
    let format = UtlOutputFormat::from_name(format)?;
    match check_digest(path) {
        // As in etcdutl, a file from a data directory is accepted. It has no digest.
        Err(etcd_files::Error::NoDigest) | Ok(()) => {}
        Err(error) => return Err(error.into()),
    }
    let SnapshotStatus { hash, revision, keys, bytes, version } = SnapshotStatus::of(path)?;
    Ok(format.render(&[
        OutputField::new(["Hash", "hash", "HASH"], hash).shown_as(format!("{hash:x}")),
        OutputField::new(["Revision", "revision", "REVISION"], revision),
        OutputField::new(["Keys", "totalKey", "TOTAL KEYS"], keys),
        OutputField::new(["Size", "totalSize", "TOTAL SIZE"], bytes).shown_as(table::size(bytes)),
        OutputField::new(["Version", "version", "VERSION"], version),
    ]))
}

/// Returns HashKV at a revision in the named format.
pub(super) fn hash(path: &Path, revision: i64, format: &str) -> Result<String, Error> {
    let format = UtlOutputFormat::from_name(format)?;
    let result = hash_kv(path, revision)?;
    if revision > result.revision.0 {
        return Err(Error::FutureRevision);
    }
    if (1..result.compacted.0).contains(&revision) {
        return Err(Error::Compacted);
    }
    Ok(format.render(&[
        OutputField::new(["Hash", "hash", "HASH"], result.hash),
        OutputField::new(["Hash revision", "hashRevision", "HASH REVISION"], result.revision.0),
        OutputField::new(["Compact revision", "compactRevision", "COMPACT REVISION"], result.compacted.0),
    ]))
}

/// Refuses a missing file with etcdutl's text, which names the system call. Runbooks also name `member/snap/db`, which
/// is only a note in a directory of Decklog.
pub(super) fn check(path: &Path, call: &'static str) -> Result<(), Error> {
    if !path.try_exists().map_err(|source| Error::Io(path.to_owned(), source))? {
        return Err(Error::Missing(call, path.to_owned()));
    }
    if path.ends_with("member/snap/db") && path.ancestors().nth(3).is_some_and(is_decklog_dir) {
        return Err(Error::NoDatabase(path.to_owned()));
    }
    Ok(())
}

/// Takes bbolt's lock for readers, so that no running etcd changes the file. Returns `None` if there is no such lock.
pub(crate) fn lock(path: &Path, timeout: Duration) -> Result<Option<File>, Error> {
    check(path, "stat")?;
    if !path.is_file() {
        return Ok(None);
    }
    wait_until_free(timeout, || {
        let file = File::open(path).map_err(|source| Error::Io(path.to_owned(), source))?;
        match file.try_lock_shared() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Err(Error::InUse(path.to_owned())),
            // Backups may be on a file system without locks. No etcd runs there.
            Err(TryLockError::Error(_unsupported)) => Ok(None),
        }
    })
}
