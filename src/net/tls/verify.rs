//! Decides which certificates to accept: those of a trusted CA that are allowed and not revoked.
//! rustls builds the chains.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::certificate::{Certificate, is_valid_for};
use crate::config::AllowedNames;

/// The trusted CAs.
#[derive(Debug)]
pub struct TrustedCas {
    pub store: Arc<RootCertStore>,
    pub certificates: Vec<CertificateDer<'static>>,
}

/// Conditions for a certificate of a trusted CA.
#[derive(Debug)]
pub struct Rules {
    /// Revoked serial numbers. As in etcd, they apply to every CA.
    pub revoked: BTreeSet<Vec<u8>>,
    pub allowed: AllowedNames,
}

/// Why a certificate of a trusted CA is refused.
#[derive(Clone, Debug, thiserror::Error)]
enum Refusal {
    #[error("its Common Name is not one of {0:?}")]
    Name(Vec<String>),
    #[error("it is not for one of the hosts {0:?}")]
    Host(Vec<String>),
}

impl Rules {
    fn check(&self, end_entity: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Result<(), Error> {
        let read = |der: &CertificateDer<'_>| {
            Certificate::read(der).map_err(|_unreadable| Error::from(CertificateError::BadEncoding))
        };
        if !self.revoked.is_empty() {
            for certificate in std::iter::once(end_entity).chain(others) {
                if self.revoked.contains(&read(certificate)?.serial) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        let refusal = match &self.allowed {
            AllowedNames::All => return Ok(()),
            AllowedNames::Names(names) if names.contains(&read(end_entity)?.common_name) => return Ok(()),
            AllowedNames::Hosts(hosts) if hosts.iter().any(|host| is_valid_for(end_entity, host)) => {
                return Ok(());
            }
            AllowedNames::Names(names) => Refusal::Name(names.clone()),
            AllowedNames::Hosts(hosts) => Refusal::Host(hosts.clone()),
        };
        Err(CertificateError::Other(OtherError(Arc::new(refusal))).into())
    }
}

#[derive(Clone, Copy)]
enum Usage {
    Client,
    Server,
}

impl TrustedCas {
    /// webpki refuses a certificate that is marked as a CA, as `openssl req -x509` marks its own. Go accepts it. So
    /// does this function, if the certificate is trusted itself or signed by a trusted CA. It refuses a certificate
    /// with anything that it cannot check.
    fn accepts_ca(&self, end_entity: &CertificateDer<'_>, usage: Usage) -> bool {
        let Ok((_, certificate)) = X509Certificate::from_der(end_entity) else { return false };
        let usages = certificate.extended_key_usage().ok().flatten().map(|extension| extension.value);
        let is_fit = usages.is_none_or(|usages| {
            usages.any
                || match usage {
                    Usage::Client => usages.client_auth,
                    Usage::Server => usages.server_auth,
                }
        });
        is_fit
            && certificate.validity().is_valid()
            && !certificate
                .extensions()
                .iter()
                .any(|extension| extension.critical && extension.parsed_extension().unsupported())
            && self.certificates.iter().any(|trusted| {
                trusted == end_entity || certificate.is_ca() && has_signed(trusted, &certificate)
            })
    }
}

/// Whether `ca` has signed this certificate. Only a CA without name constraints counts.
fn has_signed(ca: &CertificateDer<'_>, certificate: &X509Certificate<'_>) -> bool {
    X509Certificate::from_der(ca).is_ok_and(|(_, ca)| {
        ca.is_ca()
            && ca.validity().is_valid()
            && matches!(ca.name_constraints(), Ok(None))
            && ca.subject() == certificate.issuer()
            && certificate.verify_signature(Some(ca.public_key())).is_ok()
    })
}

/// Verifies the certificates of clients.
#[derive(Debug)]
pub struct ClientVerifier {
    chains: Arc<dyn ClientCertVerifier>,
    trusted: Arc<TrustedCas>,
    rules: Arc<Rules>,
}

impl ClientVerifier {
    /// # Errors
    /// When there is no trusted CA.
    pub fn new(
        provider: &Arc<CryptoProvider>,
        trusted: Arc<TrustedCas>,
        rules: Arc<Rules>,
    ) -> Result<Arc<Self>, VerifierBuilderError> {
        let chains =
            WebPkiClientVerifier::builder_with_provider(trusted.store.clone(), provider.clone()).build()?;
        Ok(Arc::new(Self { chains, trusted, rules }))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chains.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.chains.verify_client_cert(end_entity, intermediates, now) {
            Err(error) if !self.trusted.accepts_ca(end_entity, Usage::Client) => return Err(error),
            _ => self.rules.check(end_entity, intermediates)?,
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

/// Verifies the certificates of servers that this one calls.
#[derive(Debug)]
pub struct ServerVerifier {
    pub algorithms: WebPkiSupportedAlgorithms,
    pub trusted: Arc<TrustedCas>,
    pub rules: Arc<Rules>,
    /// Accepts every certificate. Members with self-signed ones cannot check each other's.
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
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let (store, all) = (&self.trusted.store, self.algorithms.all);
        match verify_server_cert_signed_by_trust_anchor(&certificate, store, intermediates, now, all) {
            Err(error) if !self.trusted.accepts_ca(end_entity, Usage::Server) => return Err(error),
            _ => verify_server_name(&certificate, server_name)?,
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
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
