//! JSON, websocket and v2 requests as raw bytes, so that a client can stop sending or reading at any point.

use std::io;
use std::net::Ipv4Addr;

use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

/// The key of all JSON requests, which is `large` in base64.
const KEY: &str = "bGFyZ2U=";
const DECLARED_BYTES: usize = 2_900_000;
/// How much of an unfinished request is sent.
pub const SENT_BYTES: usize = 300_000;

#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    Json,
    Websocket,
    V2,
}

impl Protocol {
    pub const ALL: [Self; 3] = [Self::Json, Self::Websocket, Self::V2];

    /// Writes a value of about `bytes`.
    pub fn put(self, bytes: usize) -> Vec<u8> {
        match self {
            Self::V2 => v2("PUT", &format!("noValueOnSuccess=true&value={}", "v".repeat(bytes))),
            _ => self.json("kv/put", &format!(r#"{{"key":"{KEY}","value":"{}"}}"#, "dmFs".repeat(bytes / 3))),
        }
    }

    /// Reads the value of `put`.
    pub fn get(self) -> Vec<u8> {
        match self {
            Self::V2 => v2("GET", ""),
            _ => self.json("kv/range", &format!(r#"{{"key":"{KEY}"}}"#)),
        }
    }

    /// A request of about `bytes` that writes nothing, has a short response, and leaves its connection open.
    pub fn padded_request(self, bytes: usize) -> Vec<u8> {
        let padding = "p".repeat(bytes);
        match self {
            Self::Json => self.json("kv/range", &format!(r#"{{"key":"YQ==","unknown":"{padding}"}}"#)),
            Self::Websocket => {
                self.json("watch", &format!(r#"{{"create_request":{{"key":"YQ=="}},"unknown":"{padding}"}}"#))
            }
            Self::V2 => http("GET /v2/keys/", &padding),
        }
    }

    /// The first `SENT_BYTES` of large requests, for a unary call and for streams.
    pub fn unfinished_requests(self) -> Vec<Vec<u8>> {
        let body = format!(r#"{{"key":"{}"#, "a".repeat(DECLARED_BYTES));
        let mut requests = match self {
            Self::V2 => vec![v2("PUT", &body)],
            _ => ["kv/put", "lease/keepalive", "watch"].map(|path| self.json(path, &body)).to_vec(),
        };
        requests.iter_mut().for_each(|request| request.truncate(SENT_BYTES));
        requests
    }

    fn json(self, path: &str, body: &str) -> Vec<u8> {
        if !matches!(self, Self::Websocket) {
            return http(&format!("POST /v3/{path}"), body);
        }
        let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a";
        let head = format!("GET /v3/{path} HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n\r\n");
        // A final text frame with a 64-bit length. Its mask is zero, which leaves the payload unchanged.
        [head.as_bytes(), &[0x81, 0xff], &(body.len() as u64).to_be_bytes(), &[0; 4], body.as_bytes()]
            .concat()
    }
}

fn v2(method: &str, form: &str) -> Vec<u8> {
    http(&format!("{method} /v2/keys/large"), form)
}

fn http(call: &str, body: &str) -> Vec<u8> {
    let headers = "Host: a\r\nContent-Type: application/x-www-form-urlencoded";
    format!("{call} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into_bytes()
}

/// Sends a request on a new connection. Returns the connection once a response has reported success.
pub async fn call(port: u16, request: &[u8]) -> io::Result<TcpStream> {
    let (mut socket, mut response) = (TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?, Vec::new());
    socket.write_all(request).await?;
    loop {
        let is_closed = socket.read_buf(&mut response).await? == 0;
        let text = String::from_utf8_lossy(&response);
        if text.contains(r#""revision""#) || text.contains(r#""action""#) {
            return Ok(socket);
        }
        if is_closed || text.contains("error") || text.contains("decklog: ") {
            return Err(io::Error::other(text.into_owned()));
        }
    }
}

/// Sends bytes on a new connection, and then neither sends nor reads. Never returns.
pub async fn stall(port: u16, bytes: &[u8]) {
    stall_on(connect_with_small_buffers(port).await, bytes).await;
}

pub async fn connect_with_small_buffers(port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    // With loopback's large segments and buffers, the kernel would take a whole response off the server's hands.
    socket2::SockRef::from(&socket).set_tcp_mss(1400).expect("the size is valid");
    socket.set_recv_buffer_size(4 << 10).expect("the size is valid");
    socket.connect((Ipv4Addr::LOCALHOST, port).into()).await.expect("the server listens")
}

/// Like `stall`, but on a connection that is already open.
pub async fn stall_on(mut socket: impl AsyncWrite + Unpin, bytes: &[u8]) {
    // The server may refuse the request before it has arrived, so ignore the result.
    drop(socket.write_all(bytes).await);
    std::future::pending().await
}
