//! Signs and verifies JSON Web Tokens. Tokens may also come from other servers that have the same keys. A token
//! contains the user name and the auth revision at login.
//!
//! AWS-LC provides the cryptography. The token format is implemented here, because no library supports all of etcd's
//! signing methods.

use std::collections::HashMap;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair, UnparsedPublicKey,
    VerificationAlgorithm,
};
use aws_lc_rs::{error::Unspecified, hmac};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use parking_lot::Mutex;
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};

use super::Identity;
use crate::config::{JwtConfig, NamedFile, SigningKind, SigningMethod};
use crate::net::tls::files;

/// The maximum number of tokens in the cache of verified tokens.
const MAX_VERIFIED: usize = 10_000;

/// An error in loading the keys that sign or verify tokens.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error("--auth-token: {file} has no key for {method}: {why}")]
    Key { file: String, method: &'static str, why: String },
    #[error("--auth-token: {0} needs a key: set priv-key, or pub-key to only verify tokens")]
    Missing(&'static str),
    #[error("--auth-token: priv-key and pub-key do not match")]
    Mismatch,
}

enum Signer {
    Hmac(hmac::Key),
    Rsa(&'static dyn RsaEncoding, RsaKeyPair),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
    /// No private key is configured, so this member can only verify tokens that other servers have signed.
    VerifyOnly,
}

enum Verifier {
    Hmac(hmac::Key),
    Public(&'static dyn VerificationAlgorithm, Vec<u8>),
}

/// The signing and verification keys from one version of the key files.
struct Keys {
    signer: Signer,
    verifier: Verifier,
}

pub struct Jwt {
    config: JwtConfig,
    method: SigningMethod,
    keys: ArcSwap<Keys>,
    /// Keys that a reload has replaced, each with the time until which its tokens are accepted.
    previous_keys: Mutex<Vec<(std::sync::Arc<Keys>, Instant)>>,
    /// The contents of the key files from which the current keys were loaded, to detect changes.
    loaded_files: Mutex<Vec<u8>>,
    /// The contents of the key files at the previous `reload` call, to detect a file that is still being written.
    last_read: Mutex<Vec<u8>>,
    /// A cache of verified tokens, each with its identity and its expiry in Unix seconds.
    verified: Mutex<HashMap<String, (Identity, u64)>>,
}

impl Keys {
    fn load(config: &JwtConfig, method: SigningMethod) -> Result<Self, Error> {
        let SigningMethod { name, kind } = method;
        let key_error = |file: &NamedFile, why: String| Error::Key {
            file: file.path.display().to_string(),
            method: name,
            why,
        };
        if let SigningKind::Hmac(algorithm) = kind {
            let file = config.private.as_ref().ok_or(Error::Missing(name))?;
            let secret = files::read(file)?;
            // Reject a secret of only zeros or whitespace, which anyone could guess. HMAC pads keys with zeros, so an
            // all-zero secret equals the empty key.
            if secret.iter().all(|byte| *byte == 0 || byte.is_ascii_whitespace()) {
                return Err(key_error(
                    file,
                    "it is empty; fill it with the output of: openssl rand -hex 32".to_owned(),
                ));
            }
            let key = || hmac::Key::new(*algorithm, &secret);
            return Ok(Self { signer: Signer::Hmac(key()), verifier: Verifier::Hmac(key()) });
        }
        let algorithm: &'static dyn VerificationAlgorithm = match kind {
            SigningKind::Rsa(_, algorithm) | SigningKind::Ecdsa(_, algorithm) => algorithm,
            SigningKind::Ed25519 | SigningKind::Hmac(_) => &signature::ED25519,
        };
        let configured_public = config.public.as_ref().map(files::public_key).transpose()?;
        let Some(file) = &config.private else {
            let public = configured_public.ok_or(Error::Missing(name))?;
            return Ok(Self { signer: Signer::VerifyOnly, verifier: Verifier::Public(algorithm, public) });
        };
        let key = files::key(file)?;
        let rejected = |error: aws_lc_rs::error::KeyRejected| key_error(file, error.to_string());
        let (signer, public) = match (kind, &key) {
            (SigningKind::Rsa(encoding, _), PrivateKeyDer::Pkcs1(_) | PrivateKeyDer::Pkcs8(_)) => {
                let pair = match &key {
                    PrivateKeyDer::Pkcs1(der) => RsaKeyPair::from_der(der.secret_pkcs1_der()),
                    _ => RsaKeyPair::from_pkcs8(key.secret_der()),
                };
                let pair = pair.map_err(rejected)?;
                let public = pair.public_key().as_ref().to_vec();
                (Signer::Rsa(encoding, pair), public)
            }
            (SigningKind::Ecdsa(algorithm, _), _) => {
                let pair = match &key {
                    PrivateKeyDer::Sec1(der) => {
                        EcdsaKeyPair::from_private_key_der(algorithm, der.secret_sec1_der())
                    }
                    _ => EcdsaKeyPair::from_pkcs8(algorithm, key.secret_der()),
                };
                let pair = pair.map_err(rejected)?;
                let public = pair.public_key().as_ref().to_vec();
                (Signer::Ecdsa(pair), public)
            }
            (SigningKind::Ed25519, _) => {
                let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.secret_der()).map_err(rejected)?;
                let public = pair.public_key().as_ref().to_vec();
                (Signer::Ed25519(pair), public)
            }
            _ => return Err(key_error(file, "wrong type of key".to_owned())),
        };
        let keys =
            Self { signer, verifier: Verifier::Public(algorithm, configured_public.unwrap_or(public)) };
        let probe = keys.sign(b"probe").map_err(|error| key_error(file, error.to_string()))?;
        if keys.verify(b"probe", &probe) { Ok(keys) } else { Err(Error::Mismatch) }
    }

    fn sign(&self, text: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let random = SystemRandom::new();
        Ok(match &self.signer {
            Signer::Hmac(key) => hmac::sign(key, text).as_ref().to_vec(),
            Signer::Rsa(encoding, pair) => {
                let mut signature_bytes = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &random, text, &mut signature_bytes)?;
                signature_bytes
            }
            Signer::Ecdsa(pair) => pair.sign(&random, text)?.as_ref().to_vec(),
            Signer::Ed25519(pair) => pair.sign(text).as_ref().to_vec(),
            Signer::VerifyOnly => return Err(Unspecified),
        })
    }

    fn verify(&self, text: &[u8], signature_bytes: &[u8]) -> bool {
        match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, text, signature_bytes).is_ok(),
            Verifier::Public(algorithm, key) => {
                UnparsedPublicKey::new(*algorithm, key).verify(text, signature_bytes).is_ok()
            }
        }
    }
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl Jwt {
    /// # Errors
    /// When the keys cannot be used.
    pub fn load(config: JwtConfig) -> Result<Self, Error> {
        let method = config.method;
        // Read the key files before `Keys::load` reads them again, so that `reload` detects a change between the two
        // reads.
        let bytes = Self::read_key_files(&config)?;
        let keys = ArcSwap::from_pointee(Keys::load(&config, method)?);
        let (last_read, bytes) = (Mutex::new(bytes.clone()), Mutex::new(bytes));
        let (previous_keys, verified) = Default::default();
        Ok(Self { config, method, keys, previous_keys, loaded_files: bytes, last_read, verified })
    }

    fn read_key_files(config: &JwtConfig) -> Result<Vec<u8>, Error> {
        let files = [&config.private, &config.public].into_iter().flatten();
        Ok(files.map(files::read).collect::<Result<Vec<_>, _>>()?.concat())
    }

    /// Reloads the key files if they have changed, and returns whether it did. New contents are only used once two
    /// consecutive calls have seen them, because a partly written secret would be easy to guess. The previous keys are
    /// accepted until all their tokens have expired.
    ///
    /// # Errors
    /// When the files cannot be used. The current keys then stay in use.
    pub fn reload(&self) -> Result<bool, Error> {
        let now = Instant::now();
        let mut previous_keys = self.previous_keys.lock();
        let before = previous_keys.len();
        previous_keys.retain(|(_, until)| now < *until);
        if previous_keys.len() != before {
            self.verified.lock().clear();
        }
        let bytes = Self::read_key_files(&self.config)?;
        let last_read = std::mem::replace(&mut *self.last_read.lock(), bytes.clone());
        if last_read != bytes || *self.loaded_files.lock() == bytes {
            return Ok(false);
        }
        let keys = Keys::load(&self.config, self.method)?;
        if Self::read_key_files(&self.config)? != bytes {
            return Ok(false);
        }
        previous_keys.push((self.keys.swap(std::sync::Arc::new(keys)), now + self.config.ttl));
        *self.loaded_files.lock() = bytes;
        Ok(true)
    }

    /// Signs a token for a user. Returns `None` if this server has no signing key.
    pub fn sign(&self, identity: &Identity) -> Option<String> {
        let header = json!({ "alg": self.method.name, "typ": "JWT" });
        let expiry = unix_seconds() + self.config.ttl.as_secs();
        let claims = json!({ "username": identity.user, "revision": identity.revision, "exp": expiry });
        let text = format!("{}.{}", BASE64.encode(header.to_string()), BASE64.encode(claims.to_string()));
        let signature_bytes = self.keys.load().sign(text.as_bytes()).ok()?;
        Some(format!("{text}.{}", BASE64.encode(signature_bytes)))
    }

    /// Verifies a token, and returns the identity in it, or `None` if the token is invalid or has expired.
    pub fn check(&self, token: &str) -> Option<Identity> {
        let now = unix_seconds();
        if let Some((identity, expiry)) = self.verified.lock().get(token) {
            return (now < *expiry).then(|| identity.clone());
        }
        let (identity, expiry) = self.parse_and_verify(token, now)?;
        let mut verified = self.verified.lock();
        if verified.len() >= MAX_VERIFIED {
            verified.clear();
        }
        verified.insert(token.to_owned(), (identity.clone(), expiry));
        Some(identity)
    }

    fn parse_and_verify(&self, token: &str, now: u64) -> Option<(Identity, u64)> {
        let (text, signature_bytes) = token.rsplit_once('.')?;
        let (header, claims) = text.split_once('.')?;
        let part = |part: &str| serde_json::from_slice::<Value>(&BASE64.decode(part).ok()?).ok();
        let (header, claims) = (part(header)?, part(claims)?);
        if header["alg"] != self.method.name {
            return None;
        }
        let signature_bytes = BASE64.decode(signature_bytes).ok()?;
        let is_signed_by = |keys: &Keys| keys.verify(text.as_bytes(), &signature_bytes);
        if !is_signed_by(&self.keys.load())
            && !self.previous_keys.lock().iter().any(|(keys, _)| is_signed_by(keys))
        {
            return None;
        }
        // Returns `None` for a claim that is not a number. Treating it as absent would make the token valid forever.
        let number = |claim: &str, absent: Option<u64>| match claims.get(claim) {
            Some(value) => value.as_f64().map(|number| number as u64),
            None => absent,
        };
        let (not_before, expiry) = (number("nbf", Some(0))?, number("exp", Some(u64::MAX))?);
        if !(not_before..expiry).contains(&now) {
            return None;
        }
        let user = claims["username"].as_str()?.to_owned();
        Some((Identity { user, revision: number("revision", None)? }, expiry))
    }
}

#[cfg(test)]
mod tests;
