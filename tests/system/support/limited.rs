//! Gives a server the limits of a small container: 512 MiB and half a core.

use std::process::Command;

use super::peers::skip_on_this_machine;
use super::server::Launch;

pub const MEMORY_BYTES: usize = 512 << 20;
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/limited.sh");

/// Gives the server `MEMORY_BYTES` and half a core.
pub fn limit(launch: &mut Launch) {
    // Unoptimized code needs several times the CPU, so it gets no CPU limit. A binary from `DECKLOG_PROGRAM` counts as
    // optimized.
    let is_optimized = env!("DECKLOG_OPT_LEVEL") != "0" || std::env::var_os("DECKLOG_PROGRAM").is_some();
    limit_to(launch, MEMORY_BYTES, if is_optimized { 50 } else { 0 });
}

/// Puts the server into a cgroup, without a CPU quota if `cpu_percent` is 0. If this process may not create a cgroup,
/// the server only gets the flag for its memory.
pub fn limit_to(launch: &mut Launch, memory_bytes: usize, cpu_percent: usize) {
    let limits = [("LIMITED_MIB", memory_bytes >> 20), ("LIMITED_CPU_PERCENT", cpu_percent)];
    let limits = limits.map(|(name, value)| (name, value.to_string()));
    let tried = Command::new(SCRIPT).envs(limits.clone()).env("LIMITED_PROGRAM", "true").output();
    if !tried.is_ok_and(|output| output.status.success()) {
        skip_on_this_machine("the limits of a container", "this process cannot create a cgroup");
        return launch.more_flags.push(format!("--memory-limit={memory_bytes}"));
    }
    let binary = std::mem::replace(&mut launch.program, SCRIPT.into());
    launch.variables.extend(limits.map(|(name, value)| (name.into(), value.into())));
    launch.variables.push(("LIMITED_PROGRAM".into(), binary.into()));
}
