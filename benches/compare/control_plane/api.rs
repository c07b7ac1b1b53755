//! A kube-apiserver client with administrator permissions, on one HTTP/2 connection.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;

pub const TOKEN: &str = "secret";
/// The timeout of a GET. While the store is short of memory, the API server may take minutes to respond, even to a
/// request for its metrics.
const READ_LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Api(SendRequest<Full<Bytes>>);

impl Api {
    /// Connects to a loopback port, and trusts the CA certificate in the file `authority`.
    pub async fn connect(port: u16, authority: &Path) -> Result<Self, Box<dyn Error>> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(authority)?)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let socket = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        socket.set_nodelay(true)?;
        let tls = tokio_rustls::TlsConnector::from(Arc::new(config));
        let stream = tls.connect("127.0.0.1".try_into()?, socket).await?;
        let (requests, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self(requests))
    }

    /// Returns the body of a successful response.
    async fn send(&self, method: &str, path: &str, body: String) -> Result<Incoming, String> {
        let failed = |why: &dyn std::fmt::Display| format!("{method} {path}: {why}");
        let kind =
            if method == "PATCH" { "application/strategic-merge-patch+json" } else { "application/json" };
        let request = http::Request::builder()
            .method(method)
            .uri(format!("https://127.0.0.1{path}"))
            .header("authorization", format!("Bearer {TOKEN}"))
            .header("content-type", kind)
            .header("user-agent", "kubelet");
        let request = request.body(Full::from(body)).map_err(|error| failed(&error))?;
        let response = self.0.clone().send_request(request).await.map_err(|error| failed(&error))?;
        match response.status() {
            status if status.is_success() => Ok(response.into_body()),
            status => Err(failed(&format!("{status}: {}", text_of(response.into_body()).await?))),
        }
    }

    pub async fn text(&self, path: &str) -> Result<String, String> {
        let read = async { text_of(self.send("GET", path, String::new()).await?).await };
        let response = tokio::time::timeout(READ_LIMIT, read).await;
        response.map_err(|_elapsed| format!("the API server did not answer GET {path} in {READ_LIMIT:?}"))?
    }

    /// Sends an object or a patch, and returns the object of the response.
    pub async fn request(&self, method: &str, path: &str, object: &Value) -> Result<Value, String> {
        let text = text_of(self.send(method, path, object.to_string()).await?).await?;
        serde_json::from_str(&text).map_err(|error| format!("{method} {path}: {error}"))
    }

    /// Calls `on_event` for each event of a watch, until the API server closes the watch.
    pub async fn watch(&self, path: &str, mut on_event: impl FnMut(Value)) -> Result<(), String> {
        let (mut body, mut unread) = (self.send("GET", path, String::new()).await?, Vec::new());
        while let Some(frame) = body.frame().await {
            unread.extend(frame.map_err(|error| error.to_string())?.into_data().unwrap_or_default());
            while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                on_event(serde_json::from_slice(&unread[..end]).map_err(|error| error.to_string())?);
                unread.drain(..=end);
            }
        }
        Ok(())
    }
}

async fn text_of(body: Incoming) -> Result<String, String> {
    let bytes = body.collect().await.map_err(|error| error.to_string())?.to_bytes();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
