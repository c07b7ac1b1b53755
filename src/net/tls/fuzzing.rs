//! Exposes certificate verification without a connection, for `tests/fuzz`.

use rustls::pki_types::{CertificateDer, UnixTime};

use super::Certificate;
use super::chain::{Purpose, TrustedCas};
pub use super::files::{certificates, key};
pub use super::revocations::Revocations;

/// Checks whether the client chain `sent`, which starts with the leaf certificate, is accepted when `root` is trusted.
pub fn accepts(root: CertificateDer<'static>, sent: &[CertificateDer<'_>]) -> bool {
    let Some((leaf, others)) = sent.split_first() else { return false };
    let mut trusted = TrustedCas::default();
    trusted.add(root).is_ok()
        && trusted.verify(leaf, others, Purpose::Client, UnixTime::now()).is_ok()
        && Certificate::read(leaf).is_ok()
}
