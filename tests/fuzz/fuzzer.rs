//! The binary that `run.sh` builds with cargo-fuzz. It contains all targets, so that it is linked only once.

#![no_main]

mod targets;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs};

use targets::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("DECKLOG_FUZZ_TARGET").expect("DECKLOG_FUZZ_TARGET is set");
    TARGETS.iter().find(|target| target.name == name).expect("the target exists")
});

fn write_seeds() {
    let corpus = PathBuf::from(env::var_os("DECKLOG_FUZZ_CORPUS").expect("DECKLOG_FUZZ_CORPUS is set"));
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        fs::write(corpus.join(format!("seed-{number}")), seed).expect("the seed is written");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
