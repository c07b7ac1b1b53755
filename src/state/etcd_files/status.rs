//! Summarizes a snapshot file as `etcdutl snapshot status` does, and verifies its SHA-256 digest.

use std::collections::HashSet;
use std::fs;
use std::io::Read;
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use prost::Message;

use super::Error;
use super::bbolt::File;
use crate::wire::KeyValue;

const DIGEST_BYTES: u64 = 32;
/// Every bbolt page size is a multiple of this, so the remainder of the file size shows whether a digest is appended.
const SECTOR_BYTES: u64 = 512;
const READ_BYTES: usize = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// The CRC-32C over the names, keys and values of all buckets.
    pub hash: u32,
    pub revision: i64,
    /// The number of keys that exist at the snapshot's revision.
    pub keys: usize,
    /// The size of the file without its digest.
    pub bytes: u64,
    /// The storage version, or an empty string if the snapshot has none.
    pub version: String,
}

impl SnapshotStatus {
    /// Reads a whole snapshot file, and computes its status.
    ///
    /// # Errors
    /// `Io`, `Damaged`.
    pub fn of(path: &Path) -> Result<Self, Error> {
        let file = File::open(path)?;
        let mut status = Self { hash: 0, revision: 0, keys: 0, bytes: file.bytes(), version: String::new() };
        // Copy the keys, because a slice would keep its whole page in memory.
        let mut live: HashSet<Box<[u8]>> = HashSet::new();
        for (name, bucket) in file.buckets()? {
            status.hash = crc32c::crc32c_append(status.hash, &name);
            file.visit(&bucket, &mut |key, value| {
                status.hash = crc32c::crc32c_append(crc32c::crc32c_append(status.hash, &key), &value);
                if name == "key" {
                    let revision =
                        key.first_chunk().ok_or_else(|| file.damaged("a revision is too short"))?;
                    status.revision = i64::from_be_bytes(*revision);
                    let is_tombstone = key.len() > super::restore::REVISION_BYTES;
                    let pair = KeyValue::decode(value).map_err(|error| file.damaged(error.to_string()))?;
                    if is_tombstone {
                        live.remove(pair.key.as_ref())
                    } else {
                        live.insert(pair.key.as_ref().into())
                    };
                } else if name == "meta" && key == "storageVersion" {
                    status.version = String::from_utf8_lossy(&value).into_owned();
                }
                Ok(())
            })?;
        }
        status.keys = live.len();
        Ok(status)
    }
}

/// Verifies a snapshot file against its digest, and returns the digest. Calls `checked` with the number of bytes read
/// so far.
pub(crate) fn checked_digest(path: &Path, checked: &mut dyn FnMut(u64)) -> Result<[u8; 32], Error> {
    let database = File::open(path)?;
    let io_error = |source| Error::Io { path: path.display().to_string(), source };
    let mut file = fs::File::open(path).map_err(io_error)?;
    let bytes = file.metadata().map_err(io_error)?.len();
    match bytes % SECTOR_BYTES {
        DIGEST_BYTES => {}
        0 => return Err(Error::NoDigest),
        1..DIGEST_BYTES => return Err(database.damaged("the file is truncated in its digest")),
        _ => return Err(database.damaged("it has extra bytes after its digest")),
    }
    let (mut found, mut buffer) = (Context::new(&SHA256), vec![0; READ_BYTES]);
    let mut data = (&mut file).take(bytes - DIGEST_BYTES);
    loop {
        match data.read(&mut buffer).map_err(io_error)? {
            0 => break,
            read => found.update(&buffer[..read]),
        }
        checked(bytes - data.limit());
    }
    let found: [u8; 32] = found.finish().as_ref().try_into().expect("a digest has 32 bytes");
    let mut expected = [0; 32];
    file.read_exact(&mut expected).map_err(io_error)?;
    if expected == found { Ok(found) } else { Err(Error::WrongDigest { expected, found }) }
}
