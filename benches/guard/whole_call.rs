//! Counts the instructions of an end-to-end put and get in the real server binary, on all its threads, from the
//! request's bytes to the response's bytes. Two runs differ only in their number of calls, so startup and shutdown
//! cancel out.

use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use decklog::internal::baseline::Count;
use decklog::internal::wire::etcdserverpb::RangeRequest;
use prost::Message;

use crate::launch::Launch;
use crate::{cases, valgrind};

/// The calls of the reference run. Each other run adds `COUNTED` puts or gets.
const REFERENCE: Calls = Calls { puts: 200, gets: 200 };
const COUNTED: u32 = 1000;
/// Long intervals keep timers out of the count, and the store is only written at shutdown. The advertised URL is fixed,
/// because the IDs in each response are derived from it, and their encoded length varies.
const FLAGS: [&str; 7] = [
    "--name=default",
    "--initial-advertise-peer-urls=http://localhost:2380",
    "--initial-cluster=default=http://localhost:2380",
    "--heartbeat-interval=5000",
    "--election-timeout=50000",
    "--backend-batch-interval=1h",
    "--log-level=error",
];
const START_LIMIT: Duration = Duration::from_secs(300);
/// Types and flags of HTTP/2 frames.
const DATA: u8 = 0;
const HEADER_BLOCK: u8 = 1;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

#[derive(Clone, Copy)]
struct Calls {
    puts: u32,
    gets: u32,
}

/// # Errors
/// The server fails under valgrind.
pub fn count(binary: &Path) -> Result<Vec<Count>, String> {
    let binary = std::path::absolute(binary).map_err(|error| error.to_string())?;
    let total = |name, calls| {
        let launch = Launch::new(&binary, &FLAGS);
        total(&launch, calls).map_err(|error| format!("{name}: {error}\n{}", launch.log()))
    };
    let reference = total("whole-call", REFERENCE)?;
    let runs = [
        ("whole-put", Calls { puts: REFERENCE.puts + COUNTED, ..REFERENCE }),
        ("whole-get", Calls { gets: REFERENCE.gets + COUNTED, ..REFERENCE }),
    ];
    let count = |(case, calls): (&'static str, Calls)| {
        Ok(Count {
            case: case.to_owned(),
            instructions: (total(case, calls)? - reference) / u64::from(COUNTED),
        })
    };
    runs.into_iter().map(count).collect()
}

fn total(launch: &Launch, calls: Calls) -> Result<u64, Box<dyn Error>> {
    let out = launch.folder.path().join("counts");
    let mut command = valgrind::command(&out);
    // At startup, sled's threads spin while one of them initializes a value. Valgrind runs one thread at a time, so
    // without fair scheduling a spinning thread can starve the initializing thread.
    command.args(["--toggle-collect=*sled::lazy*", "--collect-atstart=yes", "--fair-sched=yes"]);
    command.arg(&launch.program);
    let mut server = launch.spawn_with(command);
    let started = Instant::now();
    let mut socket = loop {
        match TcpStream::connect(("127.0.0.1", launch.client_port)) {
            Ok(socket) => break socket,
            Err(error) if started.elapsed() > START_LIMIT || server.status().is_some() => {
                return Err(error.into());
            }
            Err(_) => std::thread::park_timeout(Duration::from_millis(100)),
        }
    };
    socket.set_read_timeout(Some(START_LIMIT))?;
    socket.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat())?;
    // The responses together exceed the connection's initial flow-control window.
    socket.write_all(&frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes()))?;
    for number in 0..calls.puts {
        call(&mut socket, "Put", number == 0, number, &cases::put(number as usize))?;
    }
    for number in 0..calls.gets {
        let get = RangeRequest {
            key: cases::put((number % REFERENCE.puts) as usize).key,
            ..RangeRequest::default()
        };
        call(&mut socket, "Range", number == 0, calls.puts + number, &get)?;
    }
    drop(socket);
    server.signal("TERM");
    server.0.wait()?;
    let counted = std::fs::read_to_string(out)?;
    Ok(counted
        .lines()
        .find_map(|line| line.strip_prefix("totals: "))
        .ok_or("valgrind's file has no sum")?
        .trim()
        .parse()?)
}

/// Sends a request in one write, and waits for its response. A client library would split its writes unpredictably.
fn call(
    socket: &mut TcpStream,
    method: &str,
    is_first: bool,
    number: u32,
    request: &impl Message,
) -> Result<(), Box<dyn Error>> {
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", &format!("/etcdserverpb.KV/{method}")),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let literal = |(name, value): (&str, &str)| {
        [&[0x40, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    // The first request of a method adds its headers to HPACK's table, whose newest entry has the index 62.
    let indexed = (0..headers.len() as u8).rev().map(|age| 0x80 + 62 + age);
    let headers = if is_first { headers.map(literal).concat() } else { indexed.collect() };
    let (stream, message) = (2 * number + 1, request.encode_to_vec());
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    socket.write_all(
        &[frame(HEADER_BLOCK, END_HEADERS, stream, &headers), frame(DATA, END_STREAM, stream, &body)]
            .concat(),
    )?;
    let mut has_message = false;
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head)?;
        socket.read_exact(&mut vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize])?;
        has_message |= head[3] == DATA;
        if head[3] == HEADER_BLOCK && head[4] & END_STREAM != 0 {
            return if has_message { Ok(()) } else { Err(format!("a {method} has failed").into()) };
        }
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}
