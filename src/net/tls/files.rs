//! Reads certificates, keys and revocation lists. They are in PEM, as for etcd and also as Windows saves it, or in
//! DER.

use std::fs;
use std::io;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::config::NamedFile;

/// More than any certificate or list that a server can use.
const MAX_BYTES: u64 = 64 << 20;
/// The first byte of DER data.
const SEQUENCE: u8 = 0x30;
const CUT_OFF: &str = "a PEM block is cut off or is not base64; copy the file again";

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {file}: {source}")]
    Io { file: String, source: io::Error },
    #[error("{file} is too large for a certificate file: {bytes} bytes")]
    TooLong { file: String, bytes: u64 },
    #[error("{file} contains no {wanted}{found}")]
    Missing { file: String, wanted: &'static str, found: String },
    #[error("{file} contains an encrypted key; remove its password: openssl pkey -in FILE -out NEW")]
    Encrypted { file: String },
    #[error("{file} is damaged: {reason}")]
    Damaged { file: String, reason: String },
}

/// One section of a PEM file.
struct PemBlock {
    label: String,
    /// `None` if the block is cut off, or is not base64.
    der: Option<Vec<u8>>,
}

/// As in etcd, damaged blocks are skipped if a good one is left.
///
/// # Errors
/// See `Error`. `Missing` if the file has no certificate.
pub fn certificates(file: &NamedFile) -> Result<Vec<CertificateDer<'static>>, Error> {
    let bytes = as_utf8(read(file)?);
    if bytes.first() == Some(&SEQUENCE) {
        return Ok(vec![bytes.into()]);
    }
    let blocks = all(file, &bytes, "certificate", |label| label == "CERTIFICATE")?;
    let count = blocks.len();
    let found: Vec<_> = blocks.into_iter().filter_map(|block| block.der).map(CertificateDer::from).collect();
    if found.is_empty() {
        return Err(cut_off(file));
    }
    if found.len() < count {
        tracing::warn!(%file, skipped = count - found.len(), error = CUT_OFF, "damaged certificates are skipped");
    }
    Ok(found)
}

/// The first private key of a file. Its bytes tell the encoding, because tools often write the wrong label.
///
/// # Errors
/// See `Error`.
pub fn key(file: &NamedFile) -> Result<PrivateKeyDer<'static>, Error> {
    let mut bytes = as_utf8(read(file)?);
    if bytes.first() != Some(&SEQUENCE) {
        let block = all(file, &bytes, "private key", |label| label.ends_with("PRIVATE KEY"))?.remove(0);
        // The older form of encryption has headers, which are not base64.
        let has_headers = block.der.is_none() && contains(&bytes, "Proc-Type: 4,ENCRYPTED");
        if has_headers || block.label.starts_with("ENCRYPTED") {
            return Err(Error::Encrypted { file: file.to_string() });
        }
        bytes = block.der.ok_or_else(|| cut_off(file))?;
    }
    PrivateKeyDer::try_from(bytes).map_err(|reason| Error::Damaged {
        file: file.to_string(),
        reason: format!("{reason}; use a key in PKCS#8, PKCS#1 or SEC1"),
    })
}

/// A public key, or the one in a certificate, as `SubjectPublicKeyInfo`.
///
/// # Errors
/// See `Error`. `Missing` if the file has neither.
pub fn public_key(file: &NamedFile) -> Result<Vec<u8>, Error> {
    let bytes = as_utf8(read(file)?);
    if let Ok(mut keys) = all(file, &bytes, "public key", |label| label == "PUBLIC KEY") {
        return keys.remove(0).der.ok_or_else(|| cut_off(file));
    }
    let damaged = |reason: String| Error::Damaged { file: file.to_string(), reason };
    let certificate = certificates(file)?.into_iter().next().unwrap_or_else(|| Vec::new().into());
    let parsed =
        x509_parser::parse_x509_certificate(&certificate).map_err(|error| damaged(error.to_string()))?;
    Ok(parsed.1.public_key().raw.to_vec())
}

/// # Errors
/// See `Error`. `Missing` if the file has no revocation list.
pub fn revocation_lists(file: &NamedFile) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let bytes = as_utf8(read(file)?);
    if bytes.first() == Some(&SEQUENCE) {
        return Ok(vec![bytes.into()]);
    }
    // No damaged list is skipped: the certificates on it would be accepted again.
    let blocks = all(file, &bytes, "revocation list", |label| label == "X509 CRL")?;
    blocks.into_iter().map(|block| block.der.map(Into::into).ok_or_else(|| cut_off(file))).collect()
}

/// The names that `/etc/hosts` has for an address. A system need not have this file.
pub(super) fn local_names(address: IpAddr) -> Vec<String> {
    let bytes = fs::read("/etc/hosts").unwrap_or_default();
    let mut names = Vec::new();
    for line in String::from_utf8_lossy(&bytes).lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        if words.next().and_then(|first| first.parse().ok()) == Some(address) {
            names.extend(words.map(str::to_owned));
        }
    }
    names
}

/// The blocks with a wanted label, at least one. The reader of rustls drops labels that it does not know.
fn all(
    file: &NamedFile,
    bytes: &[u8],
    wanted: &'static str,
    is_wanted: fn(&str) -> bool,
) -> Result<Vec<PemBlock>, Error> {
    // A block begins only at the start of a line, so one that is commented out does not count.
    let text = format!("\n{}", String::from_utf8_lossy(bytes).replace('\r', "\n"));
    let blocks = text.split("\n-----BEGIN ").skip(1).filter_map(|block| {
        let (label, rest) = block.split_once("-----").filter(|(label, _)| is_wanted(label))?;
        let body = rest.split_once(&format!("\n-----END {label}-----")).map(|(body, _)| body);
        let der = body.and_then(|body| STANDARD.decode(body.split_whitespace().collect::<String>()).ok());
        Some(PemBlock { label: label.to_owned(), der })
    });
    let found: Vec<_> = blocks.collect();
    if found.is_empty() {
        return Err(Error::Missing { file: file.to_string(), wanted, found: found_instead(bytes) });
    }
    Ok(found)
}

fn cut_off(file: &NamedFile) -> Error {
    Error::Damaged { file: file.to_string(), reason: CUT_OFF.to_owned() }
}

/// Names the first PEM section of a file that should hold something else.
fn found_instead(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let label = text.split_once("-----BEGIN ").and_then(|(_, rest)| rest.split_once("-----"));
    match label {
        Some((label, _)) => format!(", but a {}", label.to_lowercase()),
        None if text.trim().is_empty() => ": it is empty".to_owned(),
        None => String::new(),
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

/// # Errors
/// When the file cannot be read, or is too long for a file of certificates.
pub fn read(file: &NamedFile) -> Result<Vec<u8>, Error> {
    let failed = |source| Error::Io { file: file.to_string(), source };
    let bytes = fs::metadata(&file.path).map_err(failed)?.len();
    if bytes > MAX_BYTES {
        return Err(Error::TooLong { file: file.to_string(), bytes });
    }
    fs::read(&file.path).map_err(failed)
}

/// Windows saves text as UTF-16 or with a byte order mark. PEM is pure ASCII.
pub(crate) fn as_utf8(mut bytes: Vec<u8>) -> Vec<u8> {
    match bytes.as_slice() {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => bytes[2..].iter().copied().filter(|byte| *byte != 0).collect(),
        [0xef, 0xbb, 0xbf, ..] => bytes.split_off(3),
        _ => bytes,
    }
}
