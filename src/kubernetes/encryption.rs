//! Decrypts values with the keys in an API server's `--encryption-provider-config`.
//!
//! An encrypted value is `k8s:enc:PROVIDER:v1:KEY_NAME:`, followed by the provider's data:
//!
//! | provider | data |
//! | --- | --- |
//! | `aescbc` | a 16-byte IV, and the ciphertext with PKCS #7 padding |
//! | `aesgcm` | a 12-byte nonce, the ciphertext and its tag, which also covers the value's key in etcd |
//! | `secretbox` | a 24-byte nonce, a Poly1305 tag and the XSalsa20 ciphertext, as in NaCl |

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use aws_lc_rs::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::cipher::{self, DecryptionContext, PaddedBlockDecryptingKey, UnboundCipherKey};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::prelude::{BASE64_STANDARD, Engine};
use poly1305::Poly1305;
use poly1305::universal_hash::KeyInit;
use salsa20::XSalsa20;
use salsa20::cipher::{KeyIvInit, StreamCipher};
use serde::Deserialize;

use super::{Error, PROTOBUF_PREFIX};

pub(super) const PREFIX: &[u8] = b"k8s:enc:";
const PROVIDERS: [(&str, Decrypt); 3] = [("aescbc", aes_cbc), ("aesgcm", aes_gcm), ("secretbox", secretbox)];

/// Decrypts a provider's data, given the secret and the value's key in etcd. Returns `None` if they do not match.
type Decrypt = fn(secret: &[u8], key: &[u8], data: &[u8]) -> Option<Vec<u8>>;

/// The keys of all resources in an encryption configuration. The default has none.
#[derive(Default)]
pub struct EncryptionKeys(Option<Vec<Key>>);

struct Key {
    /// The text between `k8s:enc:` and the provider's data.
    label: String,
    secret: Vec<u8>,
    decrypt: Decrypt,
}

/// Why an encryption configuration cannot be used. No message quotes the file, because it holds secrets.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the --encryption-provider-config {0}: {1}")]
    Io(PathBuf, io::Error),
    #[error("{0} is not an EncryptionConfiguration (line {1}); pass the API server's own file")]
    Syntax(PathBuf, u64),
    #[error("the secret of the key {1:?} in {0} must be 16, 24 or 32 bytes in base64")]
    Secret(PathBuf, String),
}

#[derive(Deserialize)]
struct Configuration {
    resources: Vec<ResourceConfiguration>,
}

#[derive(Deserialize)]
struct ResourceConfiguration {
    providers: Vec<ProviderConfiguration>,
}

#[derive(Deserialize)]
struct ProviderConfiguration {
    aescbc: Option<KeyList>,
    aesgcm: Option<KeyList>,
    secretbox: Option<KeyList>,
}

#[derive(Deserialize)]
struct KeyList {
    keys: Vec<NamedSecret>,
}

#[derive(Deserialize)]
struct NamedSecret {
    name: String,
    secret: String,
}

impl EncryptionKeys {
    /// Reads an `EncryptionConfiguration` in YAML or JSON.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let file = File::open(path).map_err(|error| ConfigError::Io(path.to_owned(), error))?;
        let configuration: Configuration = serde_saphyr::from_reader(file).map_err(|error| {
            ConfigError::Syntax(path.to_owned(), error.location().map_or(1, |at| at.line()))
        })?;
        let mut keys = Vec::new();
        for entry in configuration.resources.into_iter().flat_map(|resource| resource.providers) {
            for ((provider, decrypt), list) in
                PROVIDERS.into_iter().zip([entry.aescbc, entry.aesgcm, entry.secretbox])
            {
                for NamedSecret { name, secret } in list.into_iter().flat_map(|list| list.keys) {
                    // Go's base64 decoder skips line breaks.
                    let secret = BASE64_STANDARD.decode(secret.replace(['\r', '\n'], "")).ok();
                    let Some(secret) = secret.filter(|secret| matches!(secret.len(), 16 | 24 | 32)) else {
                        return Err(ConfigError::Secret(path.to_owned(), name));
                    };
                    keys.push(Key { label: format!("{provider}:v1:{name}:"), secret, decrypt });
                }
            }
        }
        Ok(Self(Some(keys)))
    }

    /// Decrypts the part of a value after `k8s:enc:`. Tries each secret with the value's key name, because different
    /// resources may use one name for different secrets.
    pub(super) fn decrypt(&self, key: &[u8], encrypted: &[u8]) -> Result<Vec<u8>, Error> {
        let parts: Vec<&[u8]> = encrypted.splitn(4, |byte| *byte == b':').collect();
        let [provider, _version, name, _data] = parts[..] else {
            return Err(Error::Damaged("it ends before the encrypted data".to_owned()));
        };
        let [provider, name] = [provider, name].map(|text| String::from_utf8_lossy(text).into_owned());
        if !PROVIDERS.iter().any(|(known, _)| *known == provider) {
            return Err(Error::UnknownProvider(provider));
        }
        let Some(keys) = &self.0 else { return Err(Error::Encrypted(name)) };
        let mut failure = Error::MissingKey(name.clone());
        for Key { label, secret, decrypt } in keys {
            if let Some(data) = encrypted.strip_prefix(label.as_bytes()) {
                match decrypt(secret, key, data) {
                    Some(plaintext) => return Ok(plaintext),
                    None => failure = Error::WrongKey(name.clone()),
                }
            }
        }
        Err(failure)
    }
}

fn aes_cbc(secret: &[u8], _key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let algorithm = match secret.len() {
        16 => &cipher::AES_128,
        24 => &cipher::AES_192,
        _ => &cipher::AES_256,
    };
    let cipher = PaddedBlockDecryptingKey::cbc_pkcs7(UnboundCipherKey::new(algorithm, secret).ok()?).ok()?;
    let (iv, ciphertext) = data.split_first_chunk::<16>()?;
    let mut buffer = ciphertext.to_vec();
    let plaintext = cipher.decrypt(&mut buffer, DecryptionContext::Iv128(iv.into())).ok()?;
    // CBC has no tag, and a wrong secret yields valid padding for one value in 256.
    (plaintext.starts_with(PROTOBUF_PREFIX) || str::from_utf8(plaintext).is_ok()).then(|| plaintext.to_vec())
}

fn aes_gcm(secret: &[u8], key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let algorithms = [&aead::AES_128_GCM, &aead::AES_192_GCM, &aead::AES_256_GCM];
    let cipher = algorithms.into_iter().find_map(|algorithm| UnboundKey::new(algorithm, secret).ok())?;
    let (nonce, ciphertext) = data.split_first_chunk::<12>()?;
    let (nonce, mut buffer) = (Nonce::assume_unique_for_key(*nonce), ciphertext.to_vec());
    Some(LessSafeKey::new(cipher).open_in_place(nonce, Aad::from(key), &mut buffer).ok()?.to_vec())
}

fn secretbox(secret: &[u8], _key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let (nonce, sealed) = data.split_first_chunk::<24>()?;
    let (tag, ciphertext) = sealed.split_first_chunk::<16>()?;
    let mut cipher = XSalsa20::new_from_slices(secret, nonce).ok()?;
    // The first bytes of the key stream are the key of the tag.
    let mut tag_key = poly1305::Key::default();
    cipher.apply_keystream(&mut tag_key);
    verify_slices_are_equal(&Poly1305::new(&tag_key).compute_unpadded(ciphertext), tag).ok()?;
    let mut plaintext = ciphertext.to_vec();
    cipher.apply_keystream(&mut plaintext);
    Some(plaintext)
}
