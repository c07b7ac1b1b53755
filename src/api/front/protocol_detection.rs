//! Detects a connection's protocol from its first bytes, and then replays those bytes to the server. This works on any
//! transport, including TLS and unix sockets.

mod authority;
mod header_block;
mod header_memory;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::write_batching::Cork;
use crate::base::budget::Account;
use crate::cluster::peers;
use authority::AuthorityFilter;
use header_memory::HeaderMemory;

/// The first bytes of every HTTP/2 connection.
const HTTP2_PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const PREFACES: [(&[u8; 24], DetectedProtocol); 2] =
    [(HTTP2_PREFACE, DetectedProtocol::Http2), (peers::PREFACE, DetectedProtocol::Member)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DetectedProtocol {
    Http1,
    Http2,
    /// Decklog's peer protocol, in which another member sends raft messages.
    Member,
}

/// Reads just enough bytes to identify the protocol. Returns the protocol, and a stream that replays those bytes.
///
/// # Errors
/// If the connection closes or breaks before the protocol is known.
pub async fn detect<T: AsyncRead + Unpin>(mut inner: T) -> io::Result<(DetectedProtocol, RewoundStream<T>)> {
    let mut read = Vec::with_capacity(HTTP2_PREFACE.len());
    loop {
        let detected = match PREFACES.iter().find(|(preface, _)| preface.starts_with(&read)) {
            None => Some(DetectedProtocol::Http1),
            Some((preface, detected)) => (read.len() == preface.len()).then_some(*detected),
        };
        if let Some(detected) = detected {
            let authority_filter = if detected == DetectedProtocol::Http2 {
                AuthorityFilter::http2(read)
            } else {
                AuthorityFilter::unchecked(read)
            };
            let authority_filter = Some(Box::new(authority_filter));
            return Ok((detected, RewoundStream { authority_filter, header_memory: None, inner }));
        }
        let mut chunk = [0; 24];
        let wanted = chunk.len() - read.len();
        let length = inner.read(&mut chunk[..wanted]).await?;
        if length == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read.extend_from_slice(&chunk[..length]);
    }
}

/// A transport that replays the bytes consumed by protocol detection before it continues with the live stream.
pub struct RewoundStream<T> {
    /// Buffers the bytes to replay, and removes invalid HTTP/2 `:authority` fields. `None` once all further bytes can
    /// be read directly from `inner`.
    authority_filter: Option<Box<AuthorityFilter>>,
    header_memory: Option<Box<HeaderMemory>>,
    inner: T,
}

impl<T> RewoundStream<T> {
    /// Charges the large header blocks of an HTTP/2 connection to `account`. Call it before the first read.
    pub(super) fn charge_headers_to(&mut self, account: &Account) {
        self.header_memory = Some(Box::new(HeaderMemory::new(account)));
    }

    /// Returns the underlying transport, discarding the bytes that protocol detection has consumed.
    pub fn into_inner(self) -> T {
        self.inner
    }
}

impl<T: Cork> Cork for RewoundStream<T> {
    fn cork(&self, holds_back: bool) -> io::Result<()> {
        self.inner.cork(holds_back)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for RewoundStream<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while let Some(authority_filter) = &mut this.authority_filter {
            if authority_filter.read(buffer) {
                return Poll::Ready(Ok(()));
            }
            if authority_filter.is_finished() {
                this.authority_filter = None;
                break;
            }
            let begin = buffer.filled().len();
            ready!(Pin::new(&mut this.inner).poll_read(context, buffer))?;
            if let Some(header_memory) = &mut this.header_memory {
                header_memory.scan(&buffer.filled()[begin..])?;
            }
            authority_filter.add(&buffer.filled()[begin..])?;
            buffer.set_filled(begin);
        }
        let begin = buffer.filled().len();
        ready!(Pin::new(&mut this.inner).poll_read(context, buffer))?;
        Poll::Ready(
            this.header_memory.as_mut().map_or(Ok(()), |memory| memory.scan(&buffer.filled()[begin..])),
        )
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for RewoundStream<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn the_protocol_is_detected_without_losing_bytes() {
        for (sent, expected) in [
            (&b"GET / HTTP/1.1\r\n\r\n"[..], DetectedProtocol::Http1),
            (&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nframe"[..], DetectedProtocol::Http2),
            (&b"DECKLOG MEMBER STREAM 1\nhello"[..], DetectedProtocol::Member),
        ] {
            let (protocol, mut rewound) = detect(sent).await.expect("protocol is detected");
            let mut read = Vec::new();
            rewound.read_to_end(&mut read).await.expect("bytes are readable");
            assert_eq!((protocol, read.as_slice()), (expected, sent));
        }
        assert!(detect(&b"PRI * HT"[..]).await.is_err());
    }

    proptest! {
        #![proptest_config(crate::tests::seeds::properties(256))]

        /// For any first bytes, in chunks of any size, the protocol is detected and every byte is read again.
        #[test]
        fn any_first_bytes_are_detected_and_kept(
            (preface, protocol) in proptest::sample::select(&PREFACES[..]),
            preface_len in 0usize..30,
            rest in proptest::collection::vec(any::<u8>(), 0..60),
            chunk_lengths in proptest::collection::vec(1usize..20, 1..40),
        ) {
            let whole: Vec<u8> =
                preface.iter().copied().take(preface_len).chain(rest).collect();
            let (read, detected) = tokio::runtime::Builder::new_current_thread().build().expect("runtime").block_on(async {
                let (mut client, server) = tokio::io::duplex(16);
                let sent = whole.clone();
                let writes = async move {
                    let mut left = sent.as_slice();
                    for length in chunk_lengths.iter().cycle() {
                        let (chunk, tail) = left.split_at((*length).min(left.len()));
                        if chunk.is_empty() || client.write_all(chunk).await.is_err() {
                            break;
                        }
                        left = tail;
                    }
                };
                let reads = async {
                    let (detected, mut rewound) = detect(server).await.ok()?;
                    let mut read = Vec::new();
                    rewound.read_to_end(&mut read).await.expect("bytes are readable");
                    Some((read, detected))
                };
                tokio::join!(writes, reads).1
            }).unzip();
            let expected = if whole.starts_with(preface) {
                Some(protocol)
            } else {
                let is_ambiguous = PREFACES.iter().any(|(preface, _)| preface.starts_with(&whole));
                (!is_ambiguous).then_some(DetectedProtocol::Http1)
            };
            prop_assert_eq!(detected, expected);
            prop_assert_eq!(read, expected.map(|_| whole));
        }
    }
}
