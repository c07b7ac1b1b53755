//! The self-signed certificate for `--auto-tls` and `--peer-auto-tls`. It is stored in the data directory, and replaced
//! before it expires.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair as GeneratedKey, KeyUsagePurpose};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;

use super::certificate::Certificate;
use super::chain::TrustedCas;
use super::{Error, certified, files};
use crate::base::whole_file;
use crate::config::{KeyPair, NamedFile};

/// A certificate is replaced when it expires within this time.
const RENEWAL: Duration = Duration::from_hours(30 * 24);

pub(super) fn needs_renewal(certificate: &Certificate, now: SystemTime) -> bool {
    certificate.not_after < now + RENEWAL
}

/// Returns the certificate and key files in `directory`, which are named as in etcd. Generates new files if they are
/// missing, corrupt or about to expire.
///
/// # Errors
/// `SelfSigned`.
pub(super) fn ensure(directory: &Path, hosts: &[String], validity: Duration) -> Result<KeyPair, Error> {
    let file = |name| NamedFile::self_signed(directory, name);
    let pair = KeyPair { certificate: file("cert.pem"), key: file("key.pem") };
    let is_good = |certificates: Vec<CertificateDer<'static>>| {
        let first = certificates.first().and_then(|first| Certificate::read(first).ok());
        first.is_some_and(|first| !needs_renewal(&first, SystemTime::now()))
    };
    let check = || certified(&pair, &aws_lc_rs::default_provider(), &TrustedCas::default(), &mut Vec::new());
    let is_usable = files::certificates(&pair.certificate).is_ok_and(is_good) && check().is_ok();
    if !is_usable {
        let failed =
            |reason: String| Error::SelfSigned { directory: directory.display().to_string(), reason };
        let (certificate, key) = generate(hosts, validity).map_err(|error| failed(error.to_string()))?;
        let written = write(directory, &pair, &certificate, &key);
        written.map_err(|error| failed(error.to_string()))?;
        check().map_err(|error| failed(error.to_string()))?;
        tracing::warn!(directory = %directory.display(), "created a self-signed certificate, which others cannot verify");
    }
    Ok(pair)
}

/// Generates a certificate and its key, both in PEM.
fn generate(hosts: &[String], validity: Duration) -> Result<(String, String), rcgen::Error> {
    let key = GeneratedKey::generate()?;
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::OrganizationName, "decklog");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let now = SystemTime::now();
    (params.not_before, params.not_after) = (now.into(), (now + validity).into());
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// Writes the key and then the certificate, so that an interrupted write never leaves a new certificate next to the old
/// key.
fn write(directory: &Path, pair: &KeyPair, certificate: &str, key: &str) -> io::Result<()> {
    // Creating the certificate's directory may also create the data directory, so use private permissions.
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    for (file, text) in [(&pair.key, key), (&pair.certificate, certificate)] {
        whole_file::replace(&file.path, &file.path.with_extension("new"), text.as_bytes())?;
    }
    Ok(())
}
