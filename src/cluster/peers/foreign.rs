//! Recognizes other programs that answer at a peer URL, such as an HTTP proxy or a client port.

use std::time::Duration;

use tokio::time::timeout;

use super::frames::{FrameReader, PREFACE, write_all};
use crate::net::{SharedStream, Target, Tls, WireProtocol};

/// A member stays silent after the preface. Other servers refuse it within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most bytes of an answer that a message shows.
const MAX_SHOWN_BYTES: usize = 40;
/// A member checks the certificate of a caller after the caller has finished its side of the handshake. The caller then
/// sees an alert, a reset or a closed connection, whichever arrives first. One text for all keeps its log quiet.
pub(crate) const CLOSED_AFTER_TLS: &str = "it closed the connection after the TLS handshake. Unless it has just stopped, \
                                   it refuses this member's peer certificate because of its CA, name or addresses; \
                                   check its log";

/// Cause and remedy, if the first bytes of an answer are not those of a member.
pub(super) fn explain(response: &[u8]) -> Option<String> {
    let line = response.iter().take(MAX_SHOWN_BYTES).take_while(|byte| !b"\r\n".contains(byte));
    let line = String::from_utf8_lossy(&line.copied().collect::<Vec<_>>()).into_owned();
    let sender = match response {
        [b'H', b'T', b'T', b'P', ..] => format!("an HTTP server or proxy responded with {line:?}"),
        // A SETTINGS frame.
        [0, 0, _, 4, 0, 0, 0, 0, 0, ..] => "an HTTP/2 server or proxy responded".to_owned(),
        // An alert.
        [0x15, 3, ..] => "a TLS server responded, but the URL does not begin with https".to_owned(),
        // The length of a short frame.
        [] | [0, ..] => return None,
        _ => format!("another program responded with {line:?}"),
    };
    Some(format!(
        "{sender}; a peer URL must point to the peer port of a Decklog member, directly or through a plain TCP \
         proxy"
    ))
}

/// Finds out which program listens at a URL, after a gRPC call has failed there. `None` for a member, or no answer.
pub(super) async fn probe(url: &str, tls: &Tls) -> Option<String> {
    let attempt = async {
        let target = Target::of(url)?;
        let stream = SharedStream::from(target.connect(tls, WireProtocol::Members).await.ok()?);
        let mut frames = FrameReader::new(0);
        if write_all(&stream, PREFACE).await.is_ok()
            && let Ok(response @ [_, ..]) = frames.peek(&stream).await
        {
            return explain(response);
        }
        target.is_secure().then(|| CLOSED_AFTER_TLS.to_owned())
    };
    timeout(PROBE_TIMEOUT, attempt).await.ok()?
}
