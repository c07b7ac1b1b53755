//! The server side of a TLS handshake: its timeout, the limit on concurrent handshakes, and error messages for
//! operators.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::server::Acceptor;
use rustls::{
    AlertDescription, CertificateError, Error as TlsError, InvalidMessage, PeerIncompatible, PeerMisbehaved,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsStream, server};

use super::groups::ServerConfigs;
use super::{Tls, address};
use crate::net::{Socket, Stream};

/// The handshake timeout, as in etcd.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent handshakes. At the limit, a new handshake aborts the oldest one, because a normal
/// handshake takes only milliseconds.
const MAX_CONCURRENT: usize = 1000;
/// How long the server keeps reading from a rejected client, so that the client receives the TLS alert.
const ALERT_TIMEOUT: Duration = Duration::from_millis(500);
/// How many bytes the server reads and discards from a rejected client.
const MAX_UNREAD_BYTES: u64 = 64 << 10;
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// Why a connection was rejected, as a one-line message for operators that includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The client disconnected during the handshake without a TLS alert. Port probes do that, and so do members that
    /// have chosen another connection. A client that rejects the server's certificate does send an alert.
    #[error("the client closed the connection during the TLS handshake")]
    Left,
    #[error("the client did not finish the TLS handshake within {} s", TIMEOUT.as_secs())]
    TooSlow,
    #[error("the client was the slowest of {MAX_CONCURRENT} concurrent TLS handshakes")]
    Crowded,
    #[error("the client uses plain text, but this port accepts only TLS: use https://")]
    PlainText,
    #[error("the client has no certificate, but this server requires one")]
    NoCertificate,
    #[error("the client's certificate is not signed by a trusted CA")]
    UnknownAuthority,
    #[error("the client's certificate has expired")]
    Expired,
    #[error("the client's certificate is not valid yet: check for clock skew")]
    NotYetValid,
    #[error("the client's certificate is revoked")]
    Revoked,
    #[error("the client's certificate is not valid for clients: its extended key usage lacks clientAuth")]
    Usage,
    #[error("the client's certificate is not allowed: {0}")]
    NotAllowed(String),
    #[error(
        "the client does not accept this server's certificate: {0}; check its CA file and the host that it connects to"
    )]
    NotTrusted(String),
    #[error(transparent)]
    Address(#[from] address::Mismatch),
    #[error("the TLS handshake failed: {0}")]
    Other(io::Error),
}

/// The handshakes in progress, ordered by age.
#[derive(Default)]
pub(super) struct Handshakes {
    next: AtomicU64,
    /// The signal that aborts each handshake, by sequence number. The lock is held only to add or remove an entry.
    open: Mutex<BTreeMap<u64, Arc<Notify>>>,
}

impl Handshakes {
    fn register(&self) -> (u64, Arc<Notify>) {
        let (number, evicted) = (self.next.fetch_add(1, Ordering::Relaxed), Arc::new(Notify::new()));
        let mut open = self.open.lock();
        if open.len() >= MAX_CONCURRENT
            && let Some((_, oldest)) = open.pop_first()
        {
            oldest.notify_one();
        }
        open.insert(number, evicted.clone());
        (number, evicted)
    }
}

/// A guard that removes its handshake from `Handshakes` when it is dropped.
struct OpenHandshake<'a>(&'a Handshakes, u64);

impl Drop for OpenHandshake<'_> {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1);
    }
}

impl Tls {
    /// Performs the server side of the TLS handshake. With `allows_plaintext`, clients without TLS are also accepted.
    ///
    /// # Errors
    /// See `HandshakeError`.
    pub async fn accept(&self, socket: Socket, allows_plaintext: bool) -> Result<Stream, HandshakeError> {
        let server = self.0.current.load().server.clone();
        self.accept_with(server, socket, allows_plaintext).await
    }

    /// Performs the server side of the TLS handshake, but prefers HTTP/1 if the client also offers HTTP/2. curl and
    /// most health probes offer both versions.
    pub(crate) async fn accept_probe(
        &self,
        socket: Socket,
        allows_plaintext: bool,
    ) -> Result<Stream, HandshakeError> {
        let server = self.0.current.load().server.clone().map(ServerConfigs::with_reversed_alpn);
        self.accept_with(server, socket, allows_plaintext).await
    }

    async fn accept_with(
        &self,
        server: Option<ServerConfigs>,
        socket: Socket,
        allows_plaintext: bool,
    ) -> Result<Stream, HandshakeError> {
        let (number, evicted) = self.0.handshakes.register();
        let _open = OpenHandshake(&self.0.handshakes, number);
        tokio::select! {
            accepted = timeout(TIMEOUT, self.handshake(server, socket, allows_plaintext)) => {
                accepted.map_err(|_elapsed| HandshakeError::TooSlow)?
            }
            () = evicted.notified() => Err(HandshakeError::Crowded),
        }
    }

    async fn handshake(
        &self,
        server: Option<ServerConfigs>,
        socket: Socket,
        allows_plaintext: bool,
    ) -> Result<Stream, HandshakeError> {
        let first = socket.first_byte().await.map_err(rejected)?.ok_or(HandshakeError::Left)?;
        if first != TLS_HANDSHAKE {
            return if allows_plaintext { Ok(Stream::Plain(socket)) } else { Err(HandshakeError::PlainText) };
        }
        let remote = socket.remote();
        let Some(server) = server else {
            return Err(HandshakeError::Other(io::Error::other("this server has no certificate")));
        };
        let stream = match negotiate(server, socket).await {
            Ok(stream) => stream,
            Err((error, socket)) => {
                let_client_read_alert(socket).await;
                return Err(rejected(error));
            }
        };
        let stream = Stream::Tls(Box::new(TlsStream::Server(stream)));
        if self.0.config.checks_address
            && let (Some(certificate), Some(remote)) = (stream.certificate(), remote)
        {
            address::check(certificate, remote.ip()).await?;
        }
        Ok(stream)
    }
}

/// Reads the client's hello, and continues the handshake with the configuration that suits it. An error comes with the
/// socket.
async fn negotiate(
    configs: ServerConfigs,
    socket: Socket,
) -> Result<server::TlsStream<Socket>, (io::Error, Socket)> {
    let start = {
        let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), socket);
        let start = (&mut acceptor).await;
        start.map_err(|error| (error, acceptor.take_io().expect("a failed acceptor keeps its socket")))?
    };
    let config = configs.for_client(&start.client_hello());
    start.into_stream(config).into_fallible().await
}

/// Drains the socket briefly, so that a rejected client can read the TLS alert that was already written. Closing the
/// socket while the client is still sending would reset the connection, and the client would never see the alert.
async fn let_client_read_alert(mut socket: Socket) {
    let drain = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket.take(MAX_UNREAD_BYTES), &mut tokio::io::sink()).await
    };
    if let Ok(Err(error)) = timeout(ALERT_TIMEOUT, drain).await {
        tracing::debug!(%error, "a refused client may not have received the TLS alert");
    }
}

fn rejected(error: io::Error) -> HandshakeError {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<TlsError>());
    match inner {
        Some(TlsError::InvalidMessage(InvalidMessage::InvalidContentType)) => HandshakeError::PlainText,
        Some(TlsError::NoCertificatesPresented) => HandshakeError::NoCertificate,
        Some(TlsError::InvalidCertificate(fault)) => match fault {
            CertificateError::UnknownIssuer => HandshakeError::UnknownAuthority,
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => HandshakeError::Expired,
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                HandshakeError::NotYetValid
            }
            CertificateError::Revoked => HandshakeError::Revoked,
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                HandshakeError::Usage
            }
            CertificateError::Other(why) => HandshakeError::NotAllowed(why.0.to_string()),
            _ => HandshakeError::Other(error),
        },
        Some(TlsError::AlertReceived(alert)) => match alert {
            AlertDescription::UnknownCA
            | AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateExpired => HandshakeError::NotTrusted(format!("{alert:?}")),
            _ => HandshakeError::Other(error),
        },
        Some(TlsError::PeerIncompatible(mismatch)) => match remedy(mismatch) {
            Some(remedy) => HandshakeError::Other(io::Error::other(remedy)),
            None => HandshakeError::Other(error),
        },
        Some(TlsError::PeerMisbehaved(PeerMisbehaved::ServerNameMustContainOneHostName)) => {
            // rustls 0.23 has no setting that accepts an invalid SNI name. 0.24 will have `InvalidSniPolicy`.
            let why = "the client sends a server name (SNI) that is not a valid host name: use one without a port, \
                       whose labels have at most 63 characters, and whose last label is not a number";
            HandshakeError::Other(io::Error::other(why))
        }
        None if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
            HandshakeError::Left
        }
        _ => HandshakeError::Other(error),
    }
}

/// Returns the cause and remedy for a client that shares no TLS version or algorithm with this server.
fn remedy(mismatch: &PeerIncompatible) -> Option<&'static str> {
    Some(match mismatch {
        PeerIncompatible::NoCipherSuitesInCommon => {
            "the client offers no usable cipher suite: enable one with ECDHE and AES-GCM or ChaCha20, and check \
             --cipher-suites"
        }
        PeerIncompatible::NoKxGroupsInCommon => {
            "the client offers no usable curve: enable X25519, P-256, P-384 or P-521"
        }
        PeerIncompatible::SignatureAlgorithmsExtensionRequired => {
            "the client offers no signature algorithms, like BusyBox and TLS before 1.2: use another client, \
             such as curl"
        }
        PeerIncompatible::Tls12NotOffered
        | PeerIncompatible::Tls12NotOfferedOrEnabled
        | PeerIncompatible::SupportedVersionsExtensionRequired => {
            "the client offers no allowed TLS version: update it, or check --tls-min-version and --tls-max-version"
        }
        _ => return None,
    })
}

/// Rewrites a handshake error to explain why the server's certificate was rejected. rustls' own message gives only the
/// name of the error.
pub(super) fn explain_server_rejection(error: io::Error) -> io::Error {
    let why = match error.get_ref().and_then(|inner| inner.downcast_ref::<TlsError>()) {
        Some(TlsError::InvalidCertificate(fault)) => match fault {
            CertificateError::UnknownIssuer => "is not signed by a trusted CA: check the CA file".to_owned(),
            CertificateError::Expired => "has expired".to_owned(),
            CertificateError::NotValidYet => "is not valid yet: check for clock skew".to_owned(),
            CertificateError::Other(why) => format!("is not allowed: {}", why.0),
            _ => return error,
        },
        _ => return error,
    };
    io::Error::new(error.kind(), format!("the server's certificate {why}"))
}
