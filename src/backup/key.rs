//! Backup encryption keys. Each object is encrypted with AES-256-GCM under a key of its own, which is derived from a
//! key in the key file and a random salt.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use encoding_rs::UTF_8;

use super::Error;

const KEY_BYTES: usize = 32;
/// Limits how much of a key file is read, in case the path refers to an endless device. Real key files are far smaller.
const MAX_FILE_BYTES: u64 = 1 << 20;
const REMEDY: &str = "generate a key with: openssl rand -base64 32";

/// The keys of a key file, in file order. The first one encrypts new objects, and all can decrypt. Empty if the backup
/// is not encrypted.
#[derive(Default)]
pub(super) struct BackupKeys(Vec<BackupKey>);

pub(super) struct BackupKey {
    secret: [u8; KEY_BYTES],
    id: String,
}

impl BackupKeys {
    /// Reads a key file, in which each non-empty line is a 32-byte key in base64 or hex, or a `#` comment. Other text,
    /// such as a passphrase, is rejected because it might be guessable.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let key_file_error = |reason: String| Error::KeyFile { path: path.display().to_string(), reason };
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
        read.map_err(|error| key_file_error(error.to_string()))?;
        let mut keys = Vec::new();
        for (number, line) in (1..).zip(UTF_8.decode(&bytes).0.lines().map(str::trim)) {
            if !line.is_empty() && !line.starts_with('#') {
                let invalid =
                    || key_file_error(format!("line {number} is not 32 bytes in base64 or hex; {REMEDY}"));
                keys.push(BackupKey::new(decode(line).ok_or_else(invalid)?));
            }
        }
        if keys.is_empty() { Err(key_file_error(format!("it has no key; {REMEDY}"))) } else { Ok(Self(keys)) }
    }

    /// Returns the key that encrypts new objects, or `None` if there are no keys.
    pub fn active(&self) -> Option<&BackupKey> {
        self.0.first()
    }

    pub fn find(&self, id: &str) -> Option<&BackupKey> {
        self.0.iter().find(|key| key.id == id)
    }
}

fn decode(line: &str) -> Option<[u8; KEY_BYTES]> {
    let bytes = if line.len() == 2 * KEY_BYTES {
        HEXLOWER_PERMISSIVE.decode(line.as_bytes()).ok()?
    } else {
        STANDARD.decode(line).ok()?
    };
    bytes.try_into().ok()
}

impl BackupKey {
    fn new(secret: [u8; KEY_BYTES]) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), b"decklog backup key id");
        Self { secret, id: HEXLOWER.encode(&tag.as_ref()[..8]) }
    }

    /// Returns an ID that identifies the key without revealing it.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Encrypts `object` in place from `body_start` on, and appends a tag that authenticates both the header and the
    /// body.
    pub fn encrypt(&self, salt: &str, object: &mut Vec<u8>, body_start: usize) {
        let (header, body) = object.split_at_mut(body_start);
        let tag = self.for_object(salt).seal_in_place_separate_tag(nonce(), Aad::from(&*header), body);
        object.extend_from_slice(tag.expect("an object is far below the limit of the cipher").as_ref());
    }

    /// Decrypts an object's body. Returns `None` if the header or the body has been modified.
    pub fn decrypt(&self, salt: &str, header: &[u8], body: &[u8]) -> Option<Vec<u8>> {
        let mut plain = body.to_vec();
        let bytes = self.for_object(salt).open_in_place(nonce(), Aad::from(header), &mut plain).ok()?.len();
        plain.truncate(bytes);
        Some(plain)
    }

    fn for_object(&self, salt: &str) -> LessSafeKey {
        let extracted = Salt::new(HKDF_SHA256, salt.as_bytes()).extract(&self.secret);
        let key = extracted.expand(&[b"decklog backup object"], &AES_256_GCM);
        LessSafeKey::new(key.expect("one key is far below the limit of HKDF").into())
    }
}

/// Returns the all-zero nonce. A constant nonce is safe because each derived key encrypts only one object.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}
