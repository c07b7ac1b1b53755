//! Checks what clients and probes see from a member that is not serving, because it is starting or unhealthy.

use std::io::{Read, Write};

use super::http_client::{connect, get};

const HTTP2_PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Checks that the member closes client connections without a response, but still responds to probes and `/metrics`.
/// Returns the body of `/readyz`.
pub fn assert_not_serving(port: u16) -> String {
    let call = |line: &str| format!("{line} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 2\r\n\r\n{{}}");
    let calls = ["POST /v3/kv/range", "POST /v3/watch", "GET /v2/keys", "GET /version"].map(call);
    for request in calls.iter().map(String::as_str).chain([HTTP2_PREFACE]) {
        let (mut stream, mut response) = (connect(port), Vec::new());
        stream.write_all(request.as_bytes()).expect("the system buffers the request");
        let end = stream.read_to_end(&mut response).map_err(|error| error.kind());
        assert!(matches!(end, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)), "{request:?}: {end:?}");
        assert_eq!(String::from_utf8_lossy(&response), "", "{request:?}");
    }
    let paths = ["/livez", "/health?exclude=NOSPACE&serializable=true", "/metrics", "/health", "/readyz"];
    let responses = paths.map(|path| get(port, path));
    assert_eq!(
        responses.each_ref().map(|response| response.status),
        [200, 200, 200, 503, 503],
        "{responses:?}"
    );
    let [.., ready] = responses;
    ready.body
}
