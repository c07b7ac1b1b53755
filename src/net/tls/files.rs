//! Reads certificates, keys and revocation lists from files. The files may be DER, or PEM as for etcd, including PEM in
//! the encodings that Windows uses.

use std::fs;
use std::io;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::config::NamedFile;

/// The maximum file size, which is far above any usable certificate or revocation list.
const MAX_BYTES: u64 = 64 << 20;
/// The first byte of DER data.
const SEQUENCE: u8 = 0x30;
const BEGIN: &str = "-----BEGIN ";
/// The PEM labels that OpenSSL writes or reads for certificates. etcd accepts a CA with any label.
const CERTIFICATE_LABELS: [&str; 3] = ["CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE"];
const HAS_TRUST_SETTINGS: &str = "a certificate has OpenSSL's trust settings, which cannot be enforced; remove them: openssl x509 -in FILE -out NEW";
const TRUNCATED: &str = "a PEM block is truncated or is not base64; copy the file again";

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
    /// The decoded contents, or `None` if the block is truncated or is not base64.
    der: Option<Vec<u8>>,
    /// Whether the block is indented, as it is after a copy from YAML. etcd ignores indented blocks.
    is_indented: bool,
}

/// Reads all certificates in a file. As in etcd, malformed PEM blocks are skipped as long as a valid one remains.
///
/// # Errors
/// See `Error`. `Missing` if the file has no certificate.
pub fn certificates(file: &NamedFile) -> Result<Vec<CertificateDer<'static>>, Error> {
    let bytes = as_utf8(read(file)?);
    if is_der(&bytes) {
        return Ok(vec![bytes.into()]);
    }
    let blocks = pem_blocks(file, &bytes, "certificate", |label| CERTIFICATE_LABELS.contains(&label))?;
    // Indented blocks count only if all blocks are indented, because an operator may have disabled one of several CAs
    // by indenting it.
    let accepts_indented = blocks.iter().all(|block| block.is_indented);
    let (mut found, mut defects) = (Vec::new(), Vec::new());
    for block in blocks {
        match block.der {
            _ if block.is_indented && !accepts_indented => {
                defects.push("a PEM block is indented, unlike the others")
            }
            None => defects.push(TRUNCATED),
            Some(der) if block.label.starts_with("TRUSTED") && has_trust_settings(&der) => {
                defects.push(HAS_TRUST_SETTINGS);
            }
            Some(der) => found.push(CertificateDer::from(der)),
        }
    }
    if let Some(defect) = defects.first() {
        if found.is_empty() {
            return Err(Error::Damaged { file: file.to_string(), reason: (*defect).to_owned() });
        }
        tracing::warn!(%file, skipped = defects.len(), error = defect, "skipping malformed certificates");
    }
    Ok(found)
}

/// Checks whether OpenSSL's trust settings follow the certificate. They may forbid its use for TLS.
fn has_trust_settings(der: &[u8]) -> bool {
    x509_parser::parse_x509_certificate(der).is_ok_and(|(rest, _)| !rest.is_empty())
}

/// Checks whether the bytes are DER and not PEM. The first byte alone is not enough, because DER's `SEQUENCE` tag is
/// also the ASCII digit 0.
fn is_der(bytes: &[u8]) -> bool {
    bytes.first() == Some(&SEQUENCE) && !contains(bytes, BEGIN)
}

/// Reads the first private key in a file. The key's format is detected from its bytes, because tools often write the
/// wrong PEM label.
///
/// # Errors
/// See `Error`.
pub fn key(file: &NamedFile) -> Result<PrivateKeyDer<'static>, Error> {
    let mut bytes = as_utf8(read(file)?);
    if !is_der(&bytes) {
        let block =
            pem_blocks(file, &bytes, "private key", |label| label.ends_with("PRIVATE KEY"))?.remove(0);
        // Legacy PEM encryption adds headers to the block, which make the base64 decoding fail.
        let has_headers = block.der.is_none() && contains(&bytes, "Proc-Type: 4,ENCRYPTED");
        if has_headers || block.label.starts_with("ENCRYPTED") {
            return Err(Error::Encrypted { file: file.to_string() });
        }
        bytes = block.der.ok_or_else(|| truncated(file))?;
    }
    PrivateKeyDer::try_from(bytes).map_err(|reason| Error::Damaged {
        file: file.to_string(),
        reason: format!("{reason}; use a key in PKCS#8, PKCS#1 or SEC1"),
    })
}

/// Reads a public key, or the key in a certificate. The result is a `SubjectPublicKeyInfo` or, for RSA, possibly
/// PKCS#1. The signature verifier detects the format from the bytes.
///
/// # Errors
/// See `Error`. `Missing` if the file has neither a public key nor a certificate.
pub fn public_key(file: &NamedFile) -> Result<Vec<u8>, Error> {
    let bytes = as_utf8(read(file)?);
    if let Ok(mut keys) = pem_blocks(file, &bytes, "public key", |label| label.ends_with("PUBLIC KEY")) {
        return keys.remove(0).der.ok_or_else(|| truncated(file));
    }
    let damaged = |reason: String| Error::Damaged { file: file.to_string(), reason };
    let certificate = certificates(file)?.into_iter().next().unwrap_or_else(|| Vec::new().into());
    let parsed =
        x509_parser::parse_x509_certificate(&certificate).map_err(|error| damaged(error.to_string()))?;
    Ok(parsed.1.public_key().raw.to_vec())
}

/// Reads all certificate revocation lists in a file.
///
/// # Errors
/// See `Error`. `Missing` if the file has no revocation list.
pub fn revocation_lists(file: &NamedFile) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let bytes = as_utf8(read(file)?);
    if is_der(&bytes) {
        return Ok(vec![bytes.into()]);
    }
    // Skipping a revocation list would accept the certificates that it revokes. A malformed list is therefore an error,
    // and a list that starts on the `END` line of the previous one is read too. `cat` produces such a file if the first
    // input has no final newline.
    let text = String::from_utf8_lossy(&bytes).replace("----------BEGIN ", "-----\n-----BEGIN ");
    let blocks = pem_blocks(file, text.as_bytes(), "revocation list", |label| label == "X509 CRL")?;
    blocks.into_iter().map(|block| block.der.map(Into::into).ok_or_else(|| truncated(file))).collect()
}

/// Returns the host names that `/etc/hosts` lists for an address, or none if the file is missing.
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

/// Returns the PEM blocks whose label `is_wanted` accepts, with indented blocks last, or an error if there are none.
/// rustls' PEM reader is not used, because it drops labels that it does not know.
fn pem_blocks(
    file: &NamedFile,
    bytes: &[u8],
    wanted: &'static str,
    is_wanted: fn(&str) -> bool,
) -> Result<Vec<PemBlock>, Error> {
    // Only whitespace may precede `BEGIN` on its line, so that a commented-out block is ignored.
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.split(['\r', '\n']).peekable();
    let mut found = Vec::new();
    while let Some(line) = lines.next() {
        // Concatenated files may have a byte order mark in the middle.
        let line = line.trim_start_matches('\u{feff}');
        let label = line.trim_start().strip_prefix(BEGIN).and_then(|rest| rest.split_once("-----"));
        let Some((label, _)) = label.filter(|(label, _)| is_wanted(label)) else { continue };
        let body = std::iter::from_fn(|| lines.next_if(|line| !line.contains("-----")));
        let body: String = body.flat_map(str::split_whitespace).collect();
        let has_end =
            lines.peek().is_some_and(|line| line.trim_start().starts_with(&format!("-----END {label}-----")));
        let der = STANDARD.decode(body).ok().filter(|_| has_end);
        found.push(PemBlock { label: label.to_owned(), der, is_indented: !line.starts_with(BEGIN) });
    }
    if found.is_empty() {
        return Err(Error::Missing {
            file: file.to_string(),
            wanted,
            found: found_instead(&text, is_wanted),
        });
    }
    found.sort_by_key(|block| block.is_indented);
    Ok(found)
}

fn truncated(file: &NamedFile) -> Error {
    Error::Damaged { file: file.to_string(), reason: TRUNCATED.to_owned() }
}

/// Describes what a file contains instead of the expected PEM block, as a suffix for the error message.
fn found_instead(text: &str, is_wanted: fn(&str) -> bool) -> String {
    let labels = || text.split(BEGIN).skip(1).filter_map(|rest| Some(rest.split_once("-----")?.0));
    match labels().next() {
        _ if labels().any(is_wanted) => ": other text precedes BEGIN on the same line".to_owned(),
        Some(label) if label.starts_with(['E', 'O', 'R', 'X']) => {
            format!(", but an {}", label.to_lowercase())
        }
        Some(label) => format!(", but a {}", label.to_lowercase()),
        None if text.trim().is_empty() => ": it is empty".to_owned(),
        None => String::new(),
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(text)
}

/// Reads the raw contents of a file that holds certificates, revocation lists, a key or a secret.
///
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

/// Strips a byte order mark, and converts UTF-16 to ASCII, because Windows saves text in those forms. Dropping the zero
/// bytes is enough, since PEM is pure ASCII.
pub(crate) fn as_utf8(mut bytes: Vec<u8>) -> Vec<u8> {
    match bytes.as_slice() {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => bytes[2..].iter().copied().filter(|byte| *byte != 0).collect(),
        [0xef, 0xbb, 0xbf, ..] => bytes.split_off(3),
        _ => bytes,
    }
}
