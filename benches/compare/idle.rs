//! Measures the CPU and memory of an empty three-member cluster without clients.

use std::time::Duration;

use serde_json::json;

use crate::options::Options;
use crate::report::Case;
use crate::servers::{Binaries, Cluster};
use crate::threads::Threads;
use crate::three_members::FLAGS;
use crate::usage;

const CPU: &str = "idle, empty member, CPU";
const MEMORY: &str = "idle, empty member, memory";
/// Threads that are only needed during startup have exited after this time.
pub const SETTLING_TIME: Duration = Duration::from_secs(12);
const MEASURED_TIME: Duration = Duration::from_secs(20);

/// Measures the mean CPU usage of the members, and the resident memory of the largest member.
///
/// # Errors
/// A server fails.
pub async fn measure(binaries: &Binaries, options: &Options, cases: &mut Vec<Case>) -> Result<(), String> {
    if !options.wants(CPU) && !options.wants(MEMORY) {
        return Ok(());
    }
    for round in 0..options.rounds {
        eprintln!("round {} of {}: idle members", round + 1, options.rounds);
        for kind in binaries.round_order(round) {
            let cluster = Cluster::start(binaries.of(kind), 3, FLAGS).await?;
            let pids = cluster.pids();
            tokio::time::sleep(SETTLING_TIME).await;
            let before = Threads::of(&pids)?;
            tokio::time::sleep(MEASURED_TIME).await;
            let share = Threads::of(&pids)?.since(&before).cores / pids.len() as f64;
            Case::named(cases, CPU, "us per s").add(kind, json!({"once": share * 1e6}));
            let sizes = pids.iter().map(|pid| Ok(usage::memory_mib(*pid)?.0));
            let sizes = sizes.collect::<Result<Vec<_>, String>>()?;
            Case::named(cases, MEMORY, "MiB")
                .add(kind, json!({"once": sizes.into_iter().fold(0.0, f64::max)}));
        }
    }
    Ok(())
}
