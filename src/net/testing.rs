//! Pairs of connected sockets, for tests.

use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};

use super::tls::TlsArguments;
use super::{SharedStream, Socket, Stream, Tls, WireProtocol};
use crate::config::{CertificateSource, TlsConfig};

/// Returns TLS settings without a certificate, for connections to servers that require none.
pub fn no_tls() -> Tls {
    TlsArguments::default().load().expect("it needs no file")
}

/// Returns both ends of a TCP connection without TLS.
pub async fn plain() -> (Socket, Socket) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("a bound socket has an address");
    let (client, server) = tokio::join!(TcpStream::connect(address), listener.accept());
    let (client, server) =
        (Socket::Tcp(client.expect("connected")), Socket::Tcp(server.expect("connected").0));
    client.writable().await.expect("it is writable");
    (client, server)
}

pub async fn shared() -> (SharedStream, SharedStream) {
    let (client, server) = plain().await;
    (Stream::Plain(client).into(), Stream::Plain(server).into())
}

/// Returns both ends of a TLS connection. The ends use a self-signed certificate, and do not verify each other.
pub async fn secured() -> (Stream, Stream) {
    let directory = tempfile::tempdir().expect("a folder");
    let identity = CertificateSource::SelfSigned {
        directory: directory.path().to_owned(),
        hosts: vec!["127.0.0.1".to_owned()],
        validity: Duration::from_hours(365 * 24),
    };
    let arguments = TlsArguments { insecure_skip_tls_verify: true, ..TlsArguments::default() };
    let tls = Tls::load(TlsConfig { identity, ..arguments.config() }).expect("a certificate");
    let (client, server) = plain().await;
    let (client, server) =
        tokio::join!(tls.connect(client, "127.0.0.1", WireProtocol::Members), tls.accept(server, false));
    (client.expect("it is accepted"), server.expect("the handshake succeeds"))
}
