//! Measures the CPU time and peak memory of running servers.

use std::time::Duration;

use nix::time::ClockId;
use nix::unistd::Pid;

use super::Outcome;
use crate::usage;

/// Both servers write their store after responding. This is longer than the interval at which they do.
const QUIET_PERIOD: Duration = Duration::from_millis(120);
/// A process that uses less CPU time in `QUIET_PERIOD` has finished its deferred work.
const QUIET_CPU: Duration = Duration::from_millis(4);
/// A server with many leases is never quiet.
const MAX_PERIODS: usize = 15;

#[derive(Clone, Copy, Default)]
pub struct Usage {
    pub cpu: Duration,
    pub peak_mib: f64,
}

/// The CPU time of each process when the measurement began.
pub struct Meter(Vec<(u32, Duration)>);

impl Meter {
    pub fn start(pids: &[u32]) -> Outcome<Self> {
        pids.iter().try_for_each(|pid| usage::reset_peak_memory(*pid))?;
        Ok(Self(pids.iter().map(|pid| Ok((*pid, cpu_time(*pid)?))).collect::<Outcome<_>>()?))
    }

    /// Returns the CPU time of `pids`, including deferred work. A process that has started meanwhile counts in full.
    pub async fn stop(self, pids: &[u32]) -> Outcome<Duration> {
        wait_until_quiet(pids).await?;
        let before =
            |pid| self.0.iter().find(|(known, _)| *known == pid).map_or(Duration::ZERO, |(_, cpu)| *cpu);
        pids.iter().map(|&pid| Ok(cpu_time(pid)? - before(pid))).sum()
    }
}

/// Returns the sum of the processes' peak memory since a meter was started on them.
pub fn peak_mib(pids: &[u32]) -> Outcome<f64> {
    pids.iter().map(|&pid| Ok(usage::memory_mib(pid)?.1)).sum()
}

/// Returns the CPU time of a process to the nanosecond, also after its exit if it has not been reaped.
pub fn cpu_time(pid: u32) -> Outcome<Duration> {
    Ok(ClockId::pid_cpu_clock_id(Pid::from_raw(pid.try_into()?))?.now()?.into())
}

/// Waits until the processes have finished their deferred work.
pub async fn wait_until_quiet(pids: &[u32]) -> Outcome {
    let total = || pids.iter().map(|pid| cpu_time(*pid)).sum::<Outcome<Duration>>();
    for _ in 0..MAX_PERIODS {
        let before = total()?;
        tokio::time::sleep(QUIET_PERIOD).await;
        if total()? - before <= QUIET_CPU * pids.len().try_into()? {
            break;
        }
    }
    Ok(())
}
