//! Clients that stop reading their responses, or stop sending their requests.

use bytes::Bytes;
use http::Request;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Opens a connection, starts `calls` calls that each send `body`, and reads no response. Returns the error with which
/// the connection is closed. If `is_complete` is false, the request streams stay open.
pub async fn stall(port: u16, calls: usize, request: (&str, Bytes), is_complete: bool) -> String {
    stall_with(port, calls, request, &[("content-type", "application/grpc")], is_complete).await
}

/// Like `stall`, but with the given headers instead of those of gRPC.
pub async fn stall_with(
    port: u16,
    calls: usize,
    (path, body): (&str, Bytes),
    headers: &[(&str, &str)],
    is_complete: bool,
) -> String {
    let socket = TcpStream::connect(("127.0.0.1", port)).await.expect("the server listens");
    // With a small window for the connection, h2 itself would close it because of unread frames.
    let handshake =
        h2::client::Builder::new().initial_connection_window_size(1 << 30).handshake(socket).await;
    let (mut client, connection) = handshake.expect("the server speaks HTTP/2");
    // Dropping the set closes the connection.
    let mut task = JoinSet::new();
    task.spawn(connection);
    let mut open = Vec::new();
    for _ in 0..calls {
        client = client.ready().await.expect("the connection is open");
        let call = Request::post(format!("http://127.0.0.1:{port}{path}"));
        let call = headers.iter().fold(call, |call, (name, value)| call.header(*name, *value));
        let (response, mut request) =
            client.send_request(call.body(()).expect("a request"), false).expect("sent");
        request.send_data(body.clone(), is_complete).expect("sent");
        open.push((response, request));
    }
    task.join_next()
        .await
        .expect("a task was spawned")
        .expect("no panic")
        .err()
        .map(|error| error.to_string())
        .unwrap_or_default()
}
