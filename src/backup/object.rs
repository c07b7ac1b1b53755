//! The encoding that all data objects of a backup share: change log segments, and the parts and manifests of full
//! backups. The header is readable without a key. In an encrypted object, the authentication tag also protects the
//! header against modification.
//!
//! ```text
//! "decklog backup 1" LF | header as JSON | LF | zstd frame, perhaps encrypted | SHA-256 of all preceding bytes
//! ```

use std::io::{self, Write};

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::key::BackupKeys;
use super::{Error, ObjectDefect};

/// Maximum size of a backup object, and of its decompressed content. It exceeds the size of the largest command in the
/// raft log.
pub(crate) const MAX_OBJECT_BYTES: usize = 1 << 30;
const MAGIC: &str = "decklog backup ";
const FORMAT: u32 = 1;
/// The fastest of zstd's regular levels, because the server compresses every client write for the backup.
const COMPRESSION_LEVEL: i32 = 1;
/// Space reserved after the compressed body for the authentication tag and the digest.
const TAIL_BYTES: usize = 64;

/// The JSON header of a backup object. `about` holds the metadata specific to the kind of object, such as a segment or
/// a manifest.
#[derive(Serialize, Deserialize)]
struct ObjectHeader<A> {
    name: String,
    /// Size of the content before compression.
    bytes: usize,
    encryption: Option<Encryption>,
    about: A,
}

#[derive(Serialize, Deserialize)]
struct Encryption {
    key: String,
    salt: String,
}

/// A downloaded object whose digest and name have been verified.
pub(super) struct StoredObject<A> {
    header: ObjectHeader<A>,
    /// The encoded object, without its trailing digest.
    bytes: Bytes,
    body_start: usize,
    pub digest: String,
}

/// Encodes an object whose content is the concatenation of `chunks`, and encrypts it if `keys` is not empty. Returns
/// the object and its digest.
pub(super) fn seal(
    name: &str,
    about: impl Serialize,
    chunks: &[&[u8]],
    keys: &BackupKeys,
) -> (Bytes, String) {
    let bytes = chunks.iter().map(|chunk| chunk.len()).sum();
    let (key, salt) = (keys.active(), HEXLOWER.encode(&rand::random::<[u8; 32]>()));
    let encryption = key.map(|key| Encryption { key: key.id().to_owned(), salt: salt.clone() });
    let header = serde_json::to_string(&ObjectHeader { name: name.to_owned(), bytes, encryption, about });
    let mut object = format!("{MAGIC}{FORMAT}\n{}\n", header.expect("a head is valid JSON")).into_bytes();
    let body_start = object.len();
    object.reserve_exact(zstd::zstd_safe::compress_bound(bytes) + TAIL_BYTES);
    compress(chunks, bytes, &mut object).expect("compressing into memory cannot fail");
    if let Some(key) = key {
        key.encrypt(&salt, &mut object, body_start);
    }
    let checksum = digest(&SHA256, &object);
    object.extend_from_slice(checksum.as_ref());
    (object.into(), HEXLOWER.encode(checksum.as_ref()))
}

fn compress(chunks: &[&[u8]], bytes: usize, out: &mut Vec<u8>) -> io::Result<()> {
    let mut encoder = zstd::Encoder::new(out, COMPRESSION_LEVEL)?;
    encoder.set_pledged_src_size(Some(bytes as u64))?;
    chunks.iter().try_for_each(|chunk| encoder.write_all(chunk))?;
    encoder.finish().map(drop)
}

impl<A: DeserializeOwned> StoredObject<A> {
    /// Verifies a downloaded object's digest and name, and decodes its header.
    ///
    /// # Errors
    /// `Unusable` if the object is damaged, was written under another name, or has a newer format.
    pub fn parse(name: &str, mut bytes: Bytes) -> Result<Self, Error> {
        let checksum = bytes.split_off(bytes.len().saturating_sub(SHA256_OUTPUT_LEN));
        if digest(&SHA256, &bytes).as_ref() != checksum {
            return Err(Error::damaged(name, "its checksum is wrong"));
        }
        let mut lines = bytes.split_inclusive(|byte| *byte == b'\n');
        let (first, second) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
        match String::from_utf8_lossy(first).strip_prefix(MAGIC).and_then(|rest| rest.trim_end().parse().ok())
        {
            Some(FORMAT) => {}
            Some(format) => return Err(ObjectDefect::NewerFormat(format).at(name)),
            None => return Err(Error::damaged(name, "it is not a backup object")),
        }
        // Check the name in the header before decoding the metadata that depends on the kind of object. An object of
        // another kind that was put in this one's place has different fields, and would be misreported as damaged.
        let named: ObjectHeader<serde::de::IgnoredAny> = decode(name, second)?;
        if named.name != name {
            return Err(ObjectDefect::Swapped(named.name).at(name));
        }
        let (header, body_start) = (decode(name, second)?, first.len() + second.len());
        Ok(Self { header, bytes, body_start, digest: HEXLOWER.encode(&checksum) })
    }

    /// Returns the header metadata specific to this kind of object. In an encrypted object, it is authenticated only
    /// once the body has been decrypted successfully.
    pub fn about(&self) -> &A {
        &self.header.about
    }

    pub fn content_bytes(&self) -> u64 {
        self.header.bytes as u64
    }

    /// Returns the ID of the key that encrypted the object, or `None` if it is not encrypted.
    pub fn key(&self) -> Option<&str> {
        self.header.encryption.as_ref().map(|encryption| encryption.key.as_str())
    }

    /// Decrypts the object's body if it is encrypted, and decompresses it.
    ///
    /// # Errors
    /// `Unusable` if the body is damaged, or its encryption does not match `keys`.
    pub fn content(&self, keys: &BackupKeys) -> Result<Bytes, Error> {
        let (name, (header, body)) = (&self.header.name, self.bytes.split_at(self.body_start));
        let decrypted = match (&self.header.encryption, keys.active()) {
            (None, None) => None,
            (None, Some(_)) => return Err(ObjectDefect::NotEncrypted.at(name)),
            (Some(Encryption { key, .. }), None) => return Err(ObjectDefect::NoKey(key.clone()).at(name)),
            (Some(Encryption { key, salt }), Some(_)) => {
                let key = keys.find(key).ok_or_else(|| ObjectDefect::WrongKey(key.clone()).at(name))?;
                let forged = || Error::damaged(name, "it was modified after encryption");
                Some(key.decrypt(salt, header, body).ok_or_else(forged)?)
            }
        };
        let limit = self.header.bytes.min(MAX_OBJECT_BYTES);
        let content = zstd::bulk::decompress(decrypted.as_deref().unwrap_or(body), limit);
        Ok(content.map_err(|error| Error::damaged(name, error))?.into())
    }
}

pub(super) fn decode<T: DeserializeOwned>(name: &str, json: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(json).map_err(|error| Error::damaged(name, error))
}

#[cfg(test)]
mod golden_tests;
