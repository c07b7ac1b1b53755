//! Decides which certificates to accept: they must be signed by a trusted CA, have an allowed name, and not be revoked.
//! The `chain` module finds the path to the CA.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};

use super::certificate::{Certificate, InvalidCertificate, parse};
use super::chain::{self, Defect, Purpose, TrustedCas};
use super::revocations::Revocations;
use super::signature::{self, ALGORITHMS};
use crate::config::AllowedNames;

/// The additional conditions that a certificate signed by a trusted CA must meet.
#[derive(Debug)]
pub struct Rules {
    pub revoked: Revocations,
    pub allowed: AllowedNames,
}

/// Why a certificate is rejected although a trusted CA has signed it.
#[derive(Clone, Debug, thiserror::Error)]
enum Refusal {
    #[error("its Common Name is not one of {0:?}")]
    Name(Vec<String>),
    #[error("it is not valid for any of the hosts {0:?}")]
    Host(Vec<String>),
}

impl Rules {
    fn check(&self, end_entity: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<(), Error> {
        self.revoked.check(std::iter::once(end_entity).chain(others))?;
        let leaf = Certificate::read(end_entity)?;
        let refusal = match &self.allowed {
            AllowedNames::All => return Ok(()),
            AllowedNames::Names(names) if names.contains(&leaf.common_name) => return Ok(()),
            AllowedNames::Hosts(hosts) if hosts.iter().any(|host| leaf.is_valid_for(host)) => return Ok(()),
            AllowedNames::Names(names) => Refusal::Name(names.clone()),
            AllowedNames::Hosts(hosts) => Refusal::Host(hosts.clone()),
        };
        Err(refused(refusal))
    }
}

/// Verifies the certificates of clients.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub trusted: Arc<LazyLock<TrustedCas>>,
    pub rules: Arc<Rules>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trusted.subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trusted.verify(end_entity, intermediates, Purpose::Client, now)?;
        self.rules.check(end_entity, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls12(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls13(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// Verifies server certificates on outgoing connections.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub trusted: Arc<LazyLock<TrustedCas>>,
    pub rules: Arc<Rules>,
    /// Whether to accept any certificate. Members with self-signed certificates cannot verify each other.
    pub trusts_all: bool,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusts_all {
            return Ok(ServerCertVerified::assertion());
        }
        self.trusted.verify(end_entity, intermediates, Purpose::Server, now)?;
        let certificate = Certificate::read(end_entity)?;
        if !certificate.is_valid_for(&server_name.to_str()) {
            let (expected, presented) = (server_name.to_owned(), certificate.hosts());
            return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
        }
        self.rules.check(end_entity, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls12(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_tls13(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// Verifies a TLS 1.2 handshake signature, which proves that the remote end has its certificate's key. In TLS 1.2, a
/// signature scheme does not specify the curve, so all of the scheme's algorithms are tried.
fn check_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let mapping = ALGORITHMS.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let algorithms = mapping.map(|(_, algorithms)| *algorithms).unwrap_or_default();
    if signature::is_valid(parse(certificate)?.public_key(), algorithms, message, signed.signature()) {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

fn check_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = parse(certificate)?.subject_pki.raw;
    verify_tls13_signature_with_raw_key(message, &key.into(), signed, &ALGORITHMS)
}

/// Converts a chain error to a rustls error, whose variant determines the TLS alert that the remote end receives.
impl From<chain::Error> for Error {
    fn from(error: chain::Error) -> Self {
        match error {
            chain::Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
            chain::Error::Leaf(Defect::Expired) => CertificateError::Expired.into(),
            chain::Error::Leaf(Defect::NotYetValid) => CertificateError::NotValidYet.into(),
            chain::Error::Leaf(Defect::Usage(Purpose::Client)) => CertificateError::InvalidPurpose.into(),
            error => refused(error),
        }
    }
}

impl From<InvalidCertificate> for Error {
    fn from(error: InvalidCertificate) -> Self {
        refused(error)
    }
}

fn refused(why: impl std::error::Error + Send + Sync + 'static) -> Error {
    CertificateError::Other(OtherError(Arc::new(why))).into()
}
