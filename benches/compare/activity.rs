//! Activities that run concurrently with measured puts.

use std::process::Child;
use std::time::{Duration, Instant};

use crate::client;
use crate::load::Load;
use crate::options::Options;
use crate::servers::{Cluster, Machine};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// A separate CPU-bound process, which shows how a busy core affects puts.
    CpuBound,
    Range,
    Defragment,
    Compaction,
}

impl Activity {
    pub const ALL: [Self; 4] = [Self::CpuBound, Self::Range, Self::Defragment, Self::Compaction];

    /// Returns the activity's name in the results, for a store with `keys` keys.
    pub fn name(self, keys: u64) -> String {
        match self {
            Self::CpuBound => "a CPU-bound process".to_owned(),
            Self::Range => format!("a range of {keys} keys"),
            Self::Defragment => "Defragment".to_owned(),
            Self::Compaction => format!("a compaction of {keys} revisions"),
        }
    }

    /// Runs the activity and returns its duration. A compaction runs once. The other activities continue for
    /// `options.seconds`, so that enough puts are measured for a p99.
    ///
    /// # Errors
    /// The server refuses a request.
    pub async fn run(self, cluster: &Cluster, tool: &str, options: &Options) -> Result<Duration, String> {
        let member = client::channel(&cluster.first()?.endpoint())?;
        let keys = options.keys.to_string();
        let args = ["range-many", "--keys", &keys, "--clients", "1", "--connections", "1", "--warm-up", "0"];
        let range = Load::new(cluster, tool, &args).seconds(options.seconds).from(Machine::Separate);
        let revision = client::known_revision(&member).await?;
        let started = Instant::now();
        match self {
            Self::CpuBound => run_busy_loops(1, options.seconds).await?,
            Self::Range => drop(range.run_in_background().await?),
            Self::Compaction => client::compact(&member, revision).await?,
            Self::Defragment => {
                while started.elapsed().as_secs_f64() < options.seconds {
                    client::defragment(&member).await?;
                }
            }
        }
        Ok(started.elapsed())
    }
}

/// Runs `count` CPU-bound processes for `seconds`, at idle priority to simulate a separate machine.
///
/// # Errors
/// A process cannot be started.
pub async fn run_busy_loops(count: usize, seconds: f64) -> Result<(), String> {
    let _loops = BusyLoops::start(count, Machine::Separate)?;
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
    Ok(())
}

/// CPU-bound shell processes, which are killed on drop.
pub struct BusyLoops(Vec<Child>);

impl BusyLoops {
    /// # Errors
    /// A process cannot be started.
    pub fn start(count: usize, machine: Machine) -> Result<Self, String> {
        // Each loop exits when the benchmark process is gone, even if the benchmark was killed.
        let script = r#"while kill -0 "$PPID"; do i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done; done"#;
        let mut loops = Self(Vec::new());
        for _ in 0..count {
            loops
                .0
                .push(machine.command("sh").args(["-c", script]).spawn().map_err(|error| error.to_string())?);
        }
        Ok(loops)
    }
}

impl Drop for BusyLoops {
    fn drop(&mut self) {
        for child in &mut self.0 {
            if let Err(error) = child.kill().and_then(|()| child.wait()) {
                eprintln!("compare: cannot end a busy loop: {error}");
            }
        }
    }
}
