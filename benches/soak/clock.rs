//! A clock that tests can advance for all members. `clock.c` is preloaded into each member, and reads the offset from a
//! file.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

pub struct FastClock {
    dir: PathBuf,
    file: File,
    seconds_ahead: AtomicU64,
}

impl FastClock {
    pub fn new(dir: &Path) -> Self {
        let compiled = Command::new("cc")
            .args(["-Wall", "-O2", "-shared", "-fPIC", "-o"])
            .arg(dir.join("clock.so"))
            .args([concat!(env!("CARGO_MANIFEST_DIR"), "/benches/soak/clock.c"), "-ldl"])
            .status();
        assert!(compiled.expect("cc starts").success(), "cc cannot compile clock.c");
        let file = File::create(dir.join("clock")).expect("the file is created");
        let clock = Self { dir: dir.to_owned(), file, seconds_ahead: AtomicU64::new(0) };
        clock.advance(0);
        clock
    }

    /// Returns a command whose process uses this clock.
    pub fn command(&self, binary: &Path) -> Command {
        let mut command = Command::new(binary);
        command
            .env("LD_PRELOAD", self.dir.join("clock.so"))
            .env("DECKLOG_SOAK_CLOCK", self.dir.join("clock"));
        command
    }

    /// Advances the clock by `seconds`. Calls that are in flight during a large jump time out.
    pub fn advance(&self, seconds: u64) {
        let ahead = self.seconds_ahead.fetch_add(seconds, Ordering::Relaxed) + seconds;
        self.file.write_all_at(&ahead.to_ne_bytes(), 0).expect("the file is written");
    }

    pub fn seconds_ahead(&self) -> u64 {
        self.seconds_ahead.load(Ordering::Relaxed)
    }
}
