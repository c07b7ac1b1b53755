//! Tests that h2 receives the requests that the client sent, apart from an `:authority` that it would reject.

use std::collections::VecDeque;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const END_STREAM: u8 = 1;
const LAST_STREAM: u32 = 1001;
const TABLE_BYTES: usize = 4096;
const FIRST_DYNAMIC_INDEX: usize = 62;
const INVALID_AUTHORITIES: [&str; 6] =
    ["", "#initially=[http://h:1]", "a:1,b:2", "/run/x.sock", "größe:1", "a b"];
const NAMES: [&str; 4] = ["x-one", "x-two", "grpc-timeout", "x-quite-a-long-name-of-a-field"];

/// A client-side HPACK encoder that can use every field representation.
#[derive(Default)]
struct Encoder {
    /// The HPACK dynamic table, newest field first.
    table: VecDeque<(String, String)>,
}

impl Encoder {
    fn write(&mut self, name: &str, value: &str, encoding_bits: u8, block: &mut Vec<u8>) {
        let has_bit = |bit: u8| encoding_bits & bit != 0;
        let find = |matches_entry: &dyn Fn(&(String, String)) -> bool| {
            self.table.iter().position(matches_entry).map(|position| FIRST_DYNAMIC_INDEX + position)
        };
        let whole = find(&|(known, known_value)| known == name && known_value == value);
        let whole = whole.or((name == ":authority" && value.is_empty()).then_some(1));
        if let Some(number) = whole.filter(|_| has_bit(1)) {
            return write_integer(block, 0x80, 7, number);
        }
        let (kind, prefix_bits) = if has_bit(2) { (0x40, 6) } else { (encoding_bits & 0x10, 4) };
        let by_dynamic = find(&|(known, _)| known == name).filter(|_| has_bit(4));
        let by_static =
            [":authority", ":path"].iter().position(|known| *known == name).map(|position| 1 + 3 * position);
        let number = by_dynamic.or(by_static.filter(|_| has_bit(8))).unwrap_or(0);
        write_integer(block, kind, prefix_bits, number);
        if number == 0 {
            write_string(block, name);
        }
        write_string(block, value);
        if kind == 0x40 {
            self.table.push_front((name.to_owned(), value.to_owned()));
            let bytes = |table: &VecDeque<(String, String)>| -> usize {
                table.iter().map(|(name, value)| 32 + name.len() + value.len()).sum()
            };
            while bytes(&self.table) > TABLE_BYTES {
                self.table.pop_back();
            }
        }
    }
}

fn write_integer(block: &mut Vec<u8>, kind: u8, prefix_bits: u32, number: usize) {
    let prefix_max = (1 << prefix_bits) - 1;
    if number < prefix_max {
        return block.push(kind | number as u8);
    }
    block.push(kind | prefix_max as u8);
    let rest = number - prefix_max;
    assert!(rest < 1 << 14, "number is too large for two more bytes");
    block.extend(if rest < 0x80 { vec![rest as u8] } else { vec![rest as u8 | 0x80, (rest >> 7) as u8] });
}

fn write_string(block: &mut Vec<u8>, text: &str) {
    write_integer(block, 0, 7, text.len());
    block.extend_from_slice(text.as_bytes());
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The name of a field, the length of its value, and bits that choose its representation.
type Field = (&'static str, usize, u8);

#[derive(Clone, Debug)]
struct Call {
    authority: &'static str,
    encodings: [u8; 2],
    headers: Vec<Field>,
    trailers: Vec<Field>,
    has_priority: bool,
    padding: Option<u8>,
    /// The fragment lengths with which the call's header blocks are split into frames.
    cuts: Vec<usize>,
}

/// A call as the server receives it.
#[derive(Debug, PartialEq)]
struct ReceivedCall {
    path: String,
    headers: HeaderMap,
    body: Bytes,
    trailers: Option<HeaderMap>,
}

fn fields() -> impl Strategy<Value = Vec<Field>> {
    let length = prop_oneof![4 => 0usize..30, 1 => 0usize..2000, 1 => 3900usize..4300];
    vec((select(&NAMES[..]), length, any::<u8>()), 0..6)
}

fn call() -> impl Strategy<Value = Call> {
    let authority = prop_oneof![5 => select(&INVALID_AUTHORITIES[..]), 1 => Just("127.0.0.1:2379")];
    let frames = (any::<bool>(), proptest::option::of(any::<u8>()), vec(0usize..300, 0..4));
    (authority, any::<[u8; 2]>(), fields(), fields(), frames).prop_map(
        |(authority, encodings, headers, trailers, (has_priority, padding, cuts))| Call {
            authority,
            encodings,
            headers,
            trailers,
            has_priority,
            padding,
            cuts,
        },
    )
}

impl Call {
    fn path(&self, stream: u32) -> String {
        format!("/path/{}", stream % 8)
    }

    fn write(&self, encoder: &mut Encoder, stream: u32) -> Vec<u8> {
        let mut block = vec![0x83, 0x86];
        let [encoding_bits, other] = self.encodings;
        if encoding_bits & 0x80 == 0 {
            encoder.write(":authority", self.authority, encoding_bits, &mut block);
            encoder.write(":path", &self.path(stream), other, &mut block);
        } else {
            encoder.write(":path", &self.path(stream), other, &mut block);
            encoder.write(":authority", self.authority, encoding_bits, &mut block);
        }
        let value = |length: usize| "v".repeat(length);
        for (name, length, encoding_bits) in &self.headers {
            encoder.write(name, &value(*length), *encoding_bits, &mut block);
        }
        let mut trailers = Vec::new();
        for (name, length, encoding_bits) in &self.trailers {
            encoder.write(name, &value(*length), *encoding_bits, &mut trailers);
        }
        let frames = [
            self.frames(&block, 0, stream),
            frame(PING, 0, 0, &[7; 8]),
            frame(DATA, 0, stream, b"body"),
            self.frames(&trailers, END_STREAM, stream),
        ];
        frames.concat()
    }

    fn frames(&self, mut block: &[u8], flags: u8, stream: u32) -> Vec<u8> {
        let mut frames = Vec::new();
        for position in 0..=self.cuts.len() {
            let cut = self.cuts.get(position).map_or(block.len(), |cut| *cut.min(&block.len()));
            let (fragment, rest) = block.split_at(cut);
            block = rest;
            let end = if position == self.cuts.len() { END_HEADERS } else { 0 };
            if position > 0 {
                frames.extend(frame(CONTINUATION, end, stream, fragment));
                continue;
            }
            let padding = self.padding.map(|length| vec![0; usize::from(length)]);
            let priority: &[u8] = if self.has_priority { &[0, 0, 0, 0, 9] } else { &[] };
            let payload = [self.padding.as_slice(), priority, fragment, &padding.clone().unwrap_or_default()];
            let flags = flags
                | end
                | if self.has_priority { PRIORITY } else { 0 }
                | if padding.is_some() { PADDED } else { 0 };
            frames.extend(frame(HEADERS, flags, stream, &payload.concat()));
        }
        frames
    }

    fn received(&self, stream: u32) -> ReceivedCall {
        let map = |fields: &[Field]| {
            let mut map = HeaderMap::new();
            for (name, length, _) in fields {
                map.append(HeaderName::from_static(name), "v".repeat(*length).parse().expect("valid text"));
            }
            map
        };
        ReceivedCall {
            path: self.path(stream),
            headers: map(&self.headers),
            body: Bytes::from_static(b"body"),
            trailers: Some(map(&self.trailers)),
        }
    }
}

/// Feeds `sent` through an `AuthorityFilter` in chunks. Returns the bytes that the server reads, and whether the filter
/// has finished, so that the server would read directly from the connection.
fn run_filter(sent: &[u8], chunk_lengths: &[usize]) -> io::Result<(Vec<u8>, bool)> {
    let mut authority_filter = AuthorityFilter::http2(PREFACE.to_vec());
    let (mut read, mut rest, mut chunk_lengths) = (Vec::new(), sent, chunk_lengths.iter().cycle());
    loop {
        let mut storage = [0; 100];
        let mut buffer = ReadBuf::new(&mut storage);
        while authority_filter.read(&mut buffer) {
            read.extend_from_slice(buffer.filled());
            buffer.clear();
        }
        if authority_filter.is_finished() || rest.is_empty() {
            read.extend_from_slice(rest);
            return Ok((read, authority_filter.is_finished()));
        }
        let chunk_len = chunk_lengths.next().map_or(rest.len(), |length| *length.min(&rest.len()));
        authority_filter.add(&rest[..chunk_len])?;
        rest = &rest[chunk_len..];
    }
}

/// Feeds `sent` to an h2 server, and returns the calls that it receives.
async fn read_by_h2(sent: &[u8]) -> Result<Vec<ReceivedCall>, h2::Error> {
    let (mut client, server) = tokio::io::duplex(sent.len() + (1 << 20));
    let last = frame(HEADERS, END_HEADERS | END_STREAM, LAST_STREAM, b"\x83\x86\x84");
    client.write_all(&[sent, &last].concat()).await.expect("buffer has room");
    let mut builder = h2::server::Builder::new();
    builder.max_frame_size(64 << 10).max_header_list_size(256 << 10);
    let mut connection = builder.handshake::<_, Bytes>(server).await?;
    let mut calls = Vec::new();
    while let Some(accepted) = connection.accept().await {
        let (request, _) = accepted?;
        if request.uri().path() == "/" {
            break;
        }
        calls.push(tokio::spawn(receive_call(request)));
    }
    let mut received = Vec::new();
    for call in calls {
        received.push(call.await.expect("call does not panic")?);
    }
    Ok(received)
}

async fn receive_call(request: Request<h2::RecvStream>) -> Result<ReceivedCall, h2::Error> {
    let (head, mut body) = request.into_parts();
    let data = body.data().await.expect("request has a body")?;
    let trailers = body.trailers().await?;
    Ok(ReceivedCall { path: head.uri.path().to_owned(), headers: head.headers, body: data, trailers })
}

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime").block_on(future)
}

/// Returns the bytes after the preface that h2's client sends for one request. That client Huffman-encodes the
/// authority.
async fn request_to(authority: &str) -> Vec<u8> {
    let (client, mut server) = tokio::io::duplex(1 << 20);
    let (mut requests, connection) = h2::client::handshake(client).await.expect("buffer has room");
    let request = Request::post(format!("http://{authority}/")).body(()).expect("valid request");
    let _response = requests.send_request(request, true).expect("connection is open");
    // Runs the client until it has nothing more to send.
    let _waits = tokio::time::timeout(std::time::Duration::ZERO, connection).await;
    let mut sent = vec![0; 1 << 16];
    let length = server.read(&mut sent).await.expect("connection is open");
    sent.truncate(length);
    sent.split_off(PREFACE.len())
}

#[test]
fn a_valid_authority_ends_the_filter() {
    let many = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._~!$&'()*+,;=:1";
    for authority in ["127.0.0.1:2379", "[2001:db8::1]:2379", "user@host", "etcd-0.etcd.svc", many] {
        let sent = run(request_to(authority));
        assert!(sent.len() > FRAME_HEADER_BYTES);
        let (read, is_finished) = run_filter(&sent, &[7]).expect("header blocks are short");
        assert_eq!((read, is_finished), ([PREFACE, &sent].concat(), true), "{authority}");
    }
}

/// The `:authority` filter must pass SETTINGS and PING frames on immediately, because a client may wait for their
/// acknowledgement before it sends a request.
#[test]
fn nothing_is_held_back_before_the_first_request() {
    let frames = [frame(SETTINGS, 0, 0, &[0; 60]), frame(PING, 0, 0, &[7; 8])].concat();
    assert_eq!(
        run_filter(&frames, &[5]).expect("there is no header block"),
        ([PREFACE, &frames].concat(), false)
    );
}

#[test]
fn an_endless_header_block_is_not_buffered() {
    let endless = |stream| {
        let block = [0x82; 40_000];
        [frame(HEADERS, 0, stream, &block), frame(CONTINUATION, 0, stream, &block).repeat(20)].concat()
    };
    let sent = endless(1);
    assert_eq!(run_filter(&sent, &[30_000]).expect("block is left to h2"), ([PREFACE, &sent].concat(), true));
    let empty_authority = frame(HEADERS, END_HEADERS | END_STREAM, 1, b"\x83\x86\x84\x81");
    assert!(run_filter(&[empty_authority, endless(3)].concat(), &[30_000]).is_err());
}

proptest! {
    #![proptest_config(crate::tests::seeds::properties(256))]

    /// Sends several calls on one connection, with random use of the HPACK dynamic table and random chunk boundaries.
    #[test]
    fn h2_reads_the_same_requests_without_their_authority(
        first in select(&INVALID_AUTHORITIES[..]),
        mut calls in vec(call(), 1..12),
        chunk_lengths in vec(1usize..500, 1..20),
    ) {
        calls[0].authority = first;
        let mut encoder = Encoder::default();
        let mut sent = frame(SETTINGS, 0, 0, &[]);
        let numbered = || (1u32..).step_by(2).zip(&calls);
        for (stream, call) in numbered() {
            sent.extend(call.write(&mut encoder, stream));
        }
        let (read, is_finished) = run_filter(&sent, &chunk_lengths).expect("header blocks are short");
        prop_assert!(!is_finished);
        let received = run(read_by_h2(&read)).expect("h2 accepts the connection");
        prop_assert_eq!(received, numbered().map(|(stream, call)| call.received(stream)).collect::<Vec<_>>());
    }

    /// The output of the `:authority` filter is never longer than its input, even if the frames are malformed.
    #[test]
    fn filtered_frames_never_grow(
        frames in vec((0u8..12, any::<u8>(), 0u32..5, vec(any::<u8>(), 0..40)), 0..20),
        chunk_lengths in vec(1usize..100, 1..20),
    ) {
        let empty_authority = frame(HEADERS, END_HEADERS, 1, b"\x83\x86\x84\x81");
        let frames = frames.iter().map(|(kind, flags, stream, payload)| frame(*kind, *flags, *stream, payload));
        let sent = [empty_authority, frames.collect::<Vec<_>>().concat()].concat();
        let (read, _) = run_filter(&sent, &chunk_lengths).expect("header blocks are short");
        prop_assert!(read.len() < PREFACE.len() + sent.len());
    }
}
