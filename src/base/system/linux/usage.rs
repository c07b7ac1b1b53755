//! Reads this process's resource usage from `/proc`.

use std::fs;

use crate::base::system::ProcessUsage;

/// The unit of CPU times in `/proc` (`USER_HZ`), which is a hundredth of a second on every supported Linux platform.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the resource usage of this process. Only the portable implementation returns `None`.
pub fn process_usage() -> Option<ProcessUsage> {
    let open_files = fs::read_dir("/proc/self/fd").map_or(0, |files| files.count() as u64);
    let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The command name in parentheses may contain any character. The fields after it start with number 3, as counted in
    // proc(5).
    let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
    let field = |number: usize| fields.get(number - 3).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
    Some(ProcessUsage {
        open_files,
        max_open_files: soft_limit(&limits, "Max open files"),
        cpu_seconds: (field(14) + field(15)) as f64 / TICKS_PER_SECOND,
        resident_bytes: resident_bytes(&fs::read_to_string("/proc/self/status").unwrap_or_default()),
        virtual_bytes: field(23),
        max_virtual_bytes: soft_limit(&limits, "Max address space"),
        start_time: boot_time() + field(22) as f64 / TICKS_PER_SECOND,
    })
}

/// Parses the resident memory from `/proc/self/status`. `/proc/self/stat` reports it in pages, whose size differs
/// between machines.
fn resident_bytes(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.unwrap_or(0) << 10
}

fn soft_limit(limits: &str, name: &str) -> u64 {
    match limits.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()) {
        Some("unlimited") => u64::MAX,
        number => number.and_then(|number| number.parse().ok()).unwrap_or(0),
    }
}

/// Returns when the machine booted, in seconds since the Unix epoch.
fn boot_time() -> f64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "));
    line.and_then(|seconds| seconds.trim().parse().ok()).unwrap_or(0.0)
}
