//! A minimal HTTP/1.1 client over a plain socket. It sends exactly the given bytes, even malformed ones.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// An HTTP response, with its header names in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: String,
}

impl HttpResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}

/// A connection with time limits for reads and writes.
pub fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
    stream.set_read_timeout(Some(LIMIT)).expect("the limit is above zero");
    stream.set_write_timeout(Some(LIMIT)).expect("the limit is above zero");
    stream
}

pub fn get(port: u16, path: &str) -> HttpResponse {
    send(port, "GET", path)
}

/// One request on a connection of its own.
pub fn send(port: u16, method: &str, path: &str) -> HttpResponse {
    let request = format!("{method} {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
    raw(port, request.as_bytes()).unwrap_or_else(|error| panic!("{method} {path} on port {port}: {error}"))
}

/// One request with a body, on a connection of its own.
pub fn post(port: u16, path: &str, body: &str) -> HttpResponse {
    let head = "HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close";
    let request = format!("POST {path} {head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    raw(port, request.as_bytes()).unwrap_or_else(|error| panic!("POST {path} on port {port}: {error}"))
}

/// Sends raw bytes, and reads the response until the server closes the connection.
///
/// # Errors
/// Fails when the connection breaks or the response is not HTTP.
pub fn raw(port: u16, request: &[u8]) -> io::Result<HttpResponse> {
    let mut stream = connect(port);
    stream.write_all(request)?;
    read(&mut stream)
}

/// Reads a response until the server closes the connection.
///
/// # Errors
/// Fails when the connection breaks or the response is not HTTP.
pub fn read(stream: &mut TcpStream) -> io::Result<HttpResponse> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    parse(&text).ok_or_else(|| io::Error::other(format!("the answer is not HTTP: {text:?}")))
}

fn parse(text: &str) -> Option<HttpResponse> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let mut lines = head.lines();
    let status = lines.next()?.strip_prefix("HTTP/1.")?.split(' ').nth(1)?.parse().ok()?;
    let headers: Vec<_> = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect();
    let chunked = headers.iter().any(|(name, value)| name == "transfer-encoding" && value == "chunked");
    let body = if chunked { join_chunks(body)? } else { body.to_owned() };
    Some(HttpResponse { status, headers, body })
}

fn join_chunks(mut rest: &str) -> Option<String> {
    let mut body = String::new();
    loop {
        let (size, after) = rest.split_once("\r\n")?;
        let size = usize::from_str_radix(size, 16).ok()?;
        if size == 0 {
            return Some(body);
        }
        body.push_str(after.get(..size)?);
        rest = after.get(size..)?.strip_prefix("\r\n")?;
    }
}
