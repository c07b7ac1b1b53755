//! The HTTP/2 frames of a client, on their way through the filter for `:authority`.

use std::io;

use decklog::internal::api::detect_protocol;
use futures_util::FutureExt;
use tokio::io::AsyncReadExt;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The server writes no requests, so these are encoded by hand.
pub fn seeds() -> Vec<Vec<u8>> {
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    // Both authorities enter the dynamic table. The second is "#" in Huffman code.
    let first_blocks = [&b"\x83\x86\x84\x41\x07a:1,b:2\x40\x01x\x01y"[..], b"\x41\x82\xff\xaf\x40\x01x\x01y"];
    let connection = |first_block| {
        let frames = [
            frame(4, 0, 0, &[]),
            frame(1, 4, 1, first_block),
            frame(0, 1, 1, b"body"),
            // With padding, a priority and a continuation. It refers to both entries of the table.
            frame(1, 0x28, 3, b"\x02\0\0\0\0\x09\x83\x86\xbf\0\0"),
            frame(9, 4, 3, b"\xbe\x3f\xe1\x1f\x10\x0a:authority\x01/"),
        ];
        frames.concat()
    };
    first_blocks.map(connection).into()
}

/// An input counts as accepted if an authority was removed.
pub fn run(input: &[u8]) -> bool {
    let sent = [PREFACE, input].concat();
    let filtered = filter(&sent, sent.len()).ok();
    assert_eq!(filtered, filter(&sent, 7).ok(), "the result depends on how the bytes arrive");
    filtered.is_some_and(|filtered| {
        assert!(filtered.len() <= sent.len(), "the frames have grown");
        filtered != sent
    })
}

fn filter(sent: &[u8], piece_bytes: usize) -> io::Result<Vec<u8>> {
    let read = async {
        let (_, mut stream) = detect_protocol(sent).await?;
        let (mut filtered, mut piece) = (Vec::new(), vec![0; piece_bytes]);
        while let length @ 1.. = stream.read(&mut piece).await? {
            filtered.extend_from_slice(&piece[..length]);
        }
        Ok(filtered)
    };
    read.now_or_never().expect("all bytes have arrived")
}
