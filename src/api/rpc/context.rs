//! The context of a call: the caller and its auth token.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::net::Stream;
use crate::net::tls::Certificate;

/// The client at the other end of a connection.
#[derive(Debug, Default)]
pub struct Caller {
    /// `None` for a unix socket.
    pub address: Option<SocketAddr>,
    /// The connection uses TLS.
    pub is_secure: bool,
    /// The client certificate, which a trusted CA has signed.
    pub certificate: Option<Certificate>,
}

/// The caller and auth token of a call. Stored in the extensions of every request.
#[derive(Clone)]
pub struct CallContext {
    pub caller: Arc<Caller>,
    /// The auth token. It must never be logged.
    pub token: Option<String>,
}

impl Caller {
    pub fn of(stream: &Stream) -> Self {
        let certificate = stream.certificate().and_then(|der| Certificate::read(der).ok());
        Self { address: stream.remote(), is_secure: matches!(stream, Stream::Tls(_)), certificate }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => address.fmt(f)?,
            None => f.write_str("unix socket")?,
        }
        match &self.certificate {
            Some(certificate) => write!(f, " ({:?})", certificate.common_name),
            None => Ok(()),
        }
    }
}

/// Logs an administrative request, with the client that sent it.
pub(super) fn log_administration<M>(request: &tonic::Request<M>, rpc: &str) {
    tracing::info!(rpc, client = client(request.extensions()), "administrative request");
}

/// Describes the client of a call for the `client` field of log lines. The field is not named `caller` because, as in
/// etcd, that field holds the source code location.
pub(super) fn client(extensions: &http::Extensions) -> String {
    extensions.get::<CallContext>().map(|context| context.caller.to_string()).unwrap_or_default()
}
