//! Feeds corrupt input to the decoders for files and received data. Decoders must return an error and never panic.
//! Their memory is limited to a small multiple of the input's size, even if the input contains huge lengths. The
//! decoders for the store's blocks have their own tests in `src/storage/blocks/tests/decoders.rs`.

mod config;
mod directory;
mod etcd_file;
mod kubernetes;
#[path = "../support/objects.rs"]
mod objects;
#[path = "../support/seeds.rs"]
mod seeds;
mod snapshot_chunks;
mod state;
mod wal;

use std::process::Command;
use std::{env, thread};

use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Memory that a decoder may use for any input: error texts, tables of fixed size.
const FIXED_BYTES: usize = 64 << 10;

/// The environment variable that marks the child process started by `in_own_process`.
const OWN_PROCESS: &str = "DECKLOG_OWN_PROCESS";

/// Runs the calling test alone in a new process, because the allocator counts all threads. A count for each thread
/// would miss the threads that a decoder starts.
fn in_own_process(test: impl FnOnce()) {
    if env::var_os(OWN_PROCESS).is_some() {
        return test();
    }
    let mut command = Command::new(env::current_exe().expect("the program has a path"));
    command.args(["--exact", thread::current().name().expect("the thread has the name of its test")]);
    let output = command.arg("--test-threads=1").env(OWN_PROCESS, "1").output().expect("the program starts");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && text.contains("ok. 1 passed"), "{}: {text}", output.status);
}

/// Runs a decoder, and asserts that its peak memory is at most `factor` times `input_bytes`, plus `FIXED_BYTES`.
fn with_memory_limit<T>(input_bytes: usize, factor: usize, decode: impl FnOnce() -> T) -> T {
    assert!(env::var_os(OWN_PROCESS).is_some(), "the test must use `in_own_process`");
    MEMORY.reset_peak_usage();
    let before = MEMORY.current_usage();
    let decoded = decode();
    let used = MEMORY.peak_usage().saturating_sub(before);
    let limit = input_bytes * factor + FIXED_BYTES;
    assert!(used <= limit, "used {used} bytes for {input_bytes} bytes of input, the limit is {limit}");
    decoded
}

/// Corrupts `bytes` at random, by truncating, appending, overwriting or flipping a bit.
fn damage(bytes: &mut Vec<u8>, random: &mut rand::rngs::SmallRng) {
    use rand::RngExt;
    if bytes.is_empty() {
        return bytes.push(random.random());
    }
    let start = random.random_range(0..bytes.len());
    match random.random_range(0..6) {
        0 => bytes.truncate(start),
        1 => bytes.extend((0..random.random_range(1..20)).map(|_| random.random::<u8>())),
        // A run of 0xff bytes decodes as a very large protobuf length.
        2 => {
            let end = (start + random.random_range(1..10)).min(bytes.len());
            bytes[start..end].fill(0xff);
        }
        3 => {
            let end = (start + 4).min(bytes.len());
            let extreme: u32 = [0, u32::MAX, u32::MAX - 1, 1 << 31][random.random_range(0..4)];
            bytes[start..end].copy_from_slice(&extreme.to_le_bytes()[..end - start]);
        }
        _ => bytes[start] ^= 1 << random.random_range(0..8),
    }
}
