//! Certificates for mTLS on loopback.

use std::error::Error;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;
use tokio_rustls::TlsConnector;

use crate::servers;

/// A temporary directory with a CA and one certificate that all servers and clients use.
pub struct Certificates(TempDir);

impl Certificates {
    pub fn create() -> Result<Self, Box<dyn Error>> {
        let this = Self(tempfile::tempdir()?);
        let (mut authority, authority_key) = (CertificateParams::default(), KeyPair::generate()?);
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(DnType::CommonName, "authority");
        std::fs::write(this.file("ca.crt"), authority.self_signed(&authority_key)?.pem())?;
        let (issuer, key) = (Issuer::new(authority, authority_key), KeyPair::generate()?);
        let certificate = CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&key, &issuer)?;
        std::fs::write(this.file("tls.crt"), certificate.pem())?;
        std::fs::write(this.file("tls.key"), key.serialize_pem())?;
        Ok(this)
    }

    pub fn file(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Returns the flags that make etcd or Decklog serve clients with mTLS.
    pub fn server_flags(&self) -> [String; 4] {
        [
            format!("{}{}", servers::CERT_FILE, self.file("tls.crt")),
            format!("--key-file={}", self.file("tls.key")),
            format!("--trusted-ca-file={}", self.file("ca.crt")),
            "--client-cert-auth".to_owned(),
        ]
    }

    /// Returns a TLS connector that presents the client certificate and negotiates HTTP/2.
    pub fn connector(&self, provider: CryptoProvider) -> Result<TlsConnector, Box<dyn Error>> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.file("ca.crt"))?)?;
        let chain = vec![CertificateDer::from_pem_file(self.file("tls.crt"))?];
        let mut config = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(self.file("tls.key"))?)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config).into())
    }
}
