//! Fields of a certificate that rustls does not give.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    pub common_name: String,
    /// Without leading zeros.
    pub serial: Vec<u8>,
    pub dns_names: Vec<String>,
    pub addresses: Vec<IpAddr>,
    pub not_after: SystemTime,
}

/// The bytes are not a certificate.
#[derive(Debug, thiserror::Error)]
#[error("it is not a certificate: {0}")]
pub struct InvalidCertificate(String);

impl Certificate {
    /// # Errors
    /// When the bytes are not a certificate.
    pub fn read(der: &[u8]) -> Result<Self, InvalidCertificate> {
        let (_, certificate) =
            X509Certificate::from_der(der).map_err(|error| InvalidCertificate(error.to_string()))?;
        let names =
            certificate.subject_alternative_name().map_err(|error| InvalidCertificate(error.to_string()))?;
        let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
        let dns_names = names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        });
        let addresses = names.iter().filter_map(|name| match name {
            GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(*bytes)
                .map(IpAddr::from)
                .or_else(|_error| <[u8; 16]>::try_from(*bytes).map(IpAddr::from))
                .ok(),
            _ => None,
        });
        // As in Go, `Subject.CommonName` is the last one.
        let common_name = certificate.subject().iter_common_name().last();
        let seconds = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
        Ok(Self {
            common_name: common_name.and_then(|name| name.as_str().ok()).unwrap_or_default().to_owned(),
            serial: without_leading_zeros(certificate.raw_serial()),
            dns_names: dns_names.collect(),
            addresses: addresses.collect(),
            not_after: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
        })
    }
}

pub(super) fn without_leading_zeros(serial: &[u8]) -> Vec<u8> {
    serial.iter().copied().skip_while(|byte| *byte == 0).collect()
}

/// Whether a certificate is valid for a host name or an address.
pub fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(certificate), Ok(host)) = (ParsedCertificate::try_from(certificate), ServerName::try_from(host))
    else {
        return false;
    };
    verify_server_name(&certificate, &host).is_ok()
}
