//! CPU time and wake-ups of nearly idle processes, for which the ticks of `usage::cpu_seconds` are too coarse.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, io};

use crate::usage;

/// User and system time are each rounded down to a tick.
const ROUNDING_SECONDS: f64 = 0.02;

/// One reading of all threads of some processes.
pub struct Threads {
    read_at: Instant,
    threads: BTreeMap<PathBuf, Counters>,
    /// The CPU time of each process, including threads that have exited.
    process_seconds: Vec<f64>,
}

/// The total usage of the processes between two readings.
pub struct Rates {
    pub cores: f64,
    /// Voluntary context switches, without those of threads that have exited in between.
    pub wake_ups_per_second: f64,
}

#[derive(Clone, Copy, Default)]
struct Counters {
    cpu_seconds: f64,
    wake_ups: f64,
}

impl Threads {
    /// # Errors
    /// A process does not exist, or the kernel has no scheduler statistics.
    pub fn of(pids: &[u32]) -> Result<Self, String> {
        let mut this =
            Self { read_at: Instant::now(), threads: BTreeMap::new(), process_seconds: Vec::new() };
        for pid in pids {
            let describe = |error: io::Error| format!("the threads of process {pid}: {error}");
            this.process_seconds.push(usage::cpu_seconds(*pid)?);
            for thread in fs::read_dir(format!("/proc/{pid}/task")).map_err(describe)? {
                let thread = thread.map_err(describe)?.path();
                let counters = Counters::of(&thread);
                // A thread may exit after the listing.
                if thread.exists() {
                    this.threads.insert(thread, counters.map_err(describe)?);
                }
            }
        }
        Ok(this)
    }

    pub fn since(&self, before: &Self) -> Rates {
        let mut total = Counters::default();
        for (thread, now) in &self.threads {
            let then = before.threads.get(thread).copied().unwrap_or_default();
            total.cpu_seconds += now.cpu_seconds - then.cpu_seconds;
            total.wake_ups += now.wake_ups - then.wake_ups;
        }
        // The processes' CPU time exceeds the sum over their threads only if a busy thread has exited.
        let processes = self.process_seconds.iter().zip(&before.process_seconds);
        let at_least: f64 = processes.map(|(now, then)| now - then - ROUNDING_SECONDS).sum();
        let seconds = (self.read_at - before.read_at).as_secs_f64();
        Rates {
            cores: total.cpu_seconds.max(at_least) / seconds,
            wake_ups_per_second: total.wake_ups / seconds,
        }
    }
}

impl Counters {
    fn of(thread: &Path) -> io::Result<Self> {
        let number = |file: &str, label: &str| {
            let text = fs::read_to_string(thread.join(file))?;
            let word = text.lines().find_map(|line| line.strip_prefix(label)?.split_whitespace().next());
            word.unwrap_or_default()
                .parse::<f64>()
                .map_err(|error| io::Error::other(format!("{file}: {error}")))
        };
        Ok(Self {
            cpu_seconds: number("schedstat", "")? / 1e9,
            wake_ups: number("status", "voluntary_ctxt_switches:")?,
        })
    }
}
