//! Measurements that only print their results, which benches/results/README.md and proxies.md quote. CI does not run
//! them.

mod compaction;
mod disk_faults;
mod open;
mod proxies;
mod rejoin;

use std::time::Instant;

use crate::load::Load;
use crate::options::Options;
use crate::report::Spread;
use crate::servers::Cluster;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Other {
    Compaction,
    Open,
    Rejoin,
    DiskFaults,
    Proxies,
}

impl Other {
    pub fn of(flag: &str) -> Option<Self> {
        match flag {
            "--compaction" => Some(Self::Compaction),
            "--open" => Some(Self::Open),
            "--rejoin" => Some(Self::Rejoin),
            "--disk-faults" => Some(Self::DiskFaults),
            "--proxies" => Some(Self::Proxies),
            _ => None,
        }
    }

    /// # Errors
    /// A server or a tool fails, or a figure exceeds its limit.
    pub async fn measure(self, options: &Options) -> Result<(), String> {
        if options.write || options.only.is_some() {
            return Err("this measurement takes neither --write nor --only".to_owned());
        }
        match self {
            Self::Compaction => compaction::measure(options).await,
            Self::Open => open::measure(options).await,
            Self::Rejoin => rejoin::measure(options).await,
            Self::DiskFaults => disk_faults::measure(options).await,
            Self::Proxies => proxies::measure(options).await,
        }
    }
}

/// Runs `decklog bench` with the space-separated `args`, until it has written all its keys.
fn put_keys(cluster: &Cluster, options: &Options, args: &str) -> Result<(), String> {
    let load = Load::new(cluster, &options.decklog, &Vec::from_iter(args.split(' ')));
    load.seconds(3600.0).run().map(drop)
}

fn milliseconds_since(started: Instant) -> f64 {
    started.elapsed().as_secs_f64() * 1e3
}

fn median(values: Vec<f64>) -> f64 {
    Spread::of(values.into_iter()).median
}
