//! Tests TLS: which clients each listener accepts, and what is logged about rejected ones.

mod auto;
mod common_usage;
mod files;
mod listeners;
mod names;
mod revocations;
mod sockets;
mod trust;
mod users;

use std::path::Path;

use decklog::internal::net::{Target, TlsArguments, WireProtocol};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::certificates::{Authority, CertificateOptions};
use crate::support::ports::free_port;
use crate::support::server::Launch;

/// Creates a CA in a temporary directory, and signs the certificates `server` and `client` with it.
pub fn authority() -> (TempDir, Authority) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let authority = Authority::new(&dir.path().join("pki"));
    authority.sign("server", &CertificateOptions::default());
    authority.sign("client", &CertificateOptions { serial: 2, ..CertificateOptions::default() });
    (dir, authority)
}

/// The TLS flags of a client with this certificate.
pub fn client_tls(authority: &Authority, name: &str) -> TlsArguments {
    TlsArguments {
        cacert: Some(authority.file("ca.crt").into()),
        cert: Some(authority.file(&format!("{name}.crt")).into()),
        key: Some(authority.file(&format!("{name}.key")).into()),
        insecure_skip_tls_verify: false,
    }
}

/// Requests `/version`. Returns the start of the status line.
///
/// # Errors
/// When the connection or the handshake fails.
pub async fn get(url: &str, tls: &TlsArguments) -> Result<String, String> {
    const REQUEST: &[u8] = b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let response = exchange(url, tls, (WireProtocol::Http1, REQUEST)).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Sends `bytes` to `url`, and returns the first 12 bytes of the response.
///
/// # Errors
/// When the connection or the handshake fails.
pub async fn exchange(
    url: &str,
    tls: &TlsArguments,
    (wire_protocol, bytes): (WireProtocol, &[u8]),
) -> Result<[u8; 12], String> {
    let tls = tls.load().expect("the files are valid");
    let target = Target::of(url).expect("a valid URL");
    let response = async {
        let mut stream = target.connect(&tls, wire_protocol).await?;
        stream.write_all(bytes).await?;
        let mut response = [0; 12];
        stream.read_exact(&mut response).await?;
        Ok::<_, std::io::Error>(response)
    };
    response.await.map_err(|error| error.to_string())
}

/// Prepares a server with TLS at the returned URL. Its default client URL still accepts plain text, so that a test can
/// wait until it serves.
pub fn with_tls(binary: &Path, authority: &Authority, flags: &[&str]) -> (Launch, String) {
    let mut launch = Launch::new(binary, &[]);
    let url = format!("https://127.0.0.1:{}", free_port());
    launch.more_flags = vec![
        format!("--listen-client-urls={},{url}", launch.client_url()),
        format!("--cert-file={}", authority.file("server.crt")),
        format!("--key-file={}", authority.file("server.key")),
    ];
    launch.more_flags.extend(flags.iter().map(ToString::to_string));
    (launch, url)
}
