//! Resources of a server's process and directory, as reported by the kernel, and a description of the machine.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;

pub const MIB: f64 = (1 << 20) as f64;
/// The unit of times in /proc, on every Linux.
const TICKS_PER_SECOND: f64 = 100.0;
const IDLE_SAMPLE: Duration = Duration::from_millis(500);
/// The share of one CPU below which a process is idle, in two samples in a row.
const IDLE_SHARE: f64 = 0.05;
const IDLE_LIMIT: Duration = Duration::from_secs(600);

fn read(path: &str) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))
}

/// The first eight hex digits of the file's SHA-256, which tell two builds of one version apart.
fn short_checksum(path: &str) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
    Ok(HEXLOWER.encode(&digest(&SHA256, &bytes).as_ref()[..4]))
}

/// The date, the build, the machine, and its load in the last minute.
pub fn environment(binary: &str) -> Result<String, String> {
    let day = std::process::Command::new("date").args(["--utc", "+%F"]).output();
    let day = day.map_err(|error| format!("date: {error}"))?.stdout;
    let cpus = read("/proc/cpuinfo")?;
    let models = cpus.lines().filter_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let models: Vec<&str> = models.map(|(_, model)| model).collect();
    let load = read("/proc/loadavg")?;
    let version = crate::servers::version(binary, "Git SHA: decklog ")?;
    // deploy/optimize.sh puts its build into a directory with this name.
    let build = match binary.contains("/optimized/") {
        true => format!("shipped build of {version} (SHA-256 {})", short_checksum(binary)?),
        false => format!("plain build of {version}"),
    };
    Ok(format!(
        "{}, {build}, {} x {}; initial load average {}",
        String::from_utf8_lossy(&day).trim(),
        models.len(),
        models.first().unwrap_or(&"?"),
        load.split_whitespace().next().unwrap_or("?"),
    ))
}

/// The times of all cores since the start of the machine: user, nice, system, idle, iowait, irq, softirq and steal.
fn core_times() -> Result<[f64; 8], String> {
    let text = read("/proc/stat")?;
    let times: Vec<f64> =
        text.split_whitespace().skip(1).take(8).filter_map(|time| time.parse().ok()).collect();
    times.try_into().map_err(|_too_few| "/proc/stat has no steal time".to_owned())
}

/// The steal time of all cores, and their total time.
pub fn cpu_times() -> Result<(f64, f64), String> {
    let times @ [.., steal] = core_times()?;
    Ok((steal, times.iter().sum()))
}

/// The time for which the cores were not idle, and their total time.
pub fn busy_times() -> Result<(f64, f64), String> {
    let times @ [_, _, _, idle, iowait, ..] = core_times()?;
    let all: f64 = times.iter().sum();
    Ok((all - idle - iowait, all))
}

/// Returns the CPU utilization, from 0 to 1, since an earlier result of `busy_times`.
pub fn busy_since((busy, all): (f64, f64)) -> Result<f64, String> {
    let (busy_now, all_now) = busy_times()?;
    Ok((busy_now - busy) / (all_now - all))
}

/// Returns the share of CPU time that the hypervisor has taken since an earlier result of `cpu_times`.
pub fn steal_since((steal, all): (f64, f64)) -> Result<f64, String> {
    let (steal_now, all_now) = cpu_times()?;
    Ok((steal_now - steal) / (all_now - all))
}

/// Returns the bytes of page cache that the process has dirtied, counted in whole folios. This shows whether the
/// process is writing, but only `device::written_bytes` shows how much.
pub fn dirtied_bytes(pid: u32) -> Result<u64, String> {
    let text = read(&format!("/proc/{pid}/io"))?;
    let bytes = text.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.ok_or_else(|| format!("/proc/{pid}/io has no write_bytes"))
}

/// Returns the total CPU time of the process, including threads that have exited.
pub fn cpu_seconds(pid: u32) -> Result<f64, String> {
    let text = read(&format!("/proc/{pid}/stat"))?;
    // The process name may contain any character, so count fields from its closing parenthesis. User and system time
    // are fields 14 and 15.
    let (_, fields) = text.rsplit_once(')').ok_or("/proc/PID/stat has no process name")?;
    let times = fields.split_whitespace().skip(11).take(2).map(str::parse::<f64>);
    let ticks = times.sum::<Result<f64, _>>().map_err(|error| error.to_string())?;
    Ok(ticks / TICKS_PER_SECOND)
}

/// The resident memory and its peak.
pub fn memory_mib(pid: u32) -> Result<(f64, f64), String> {
    let text = read(&format!("/proc/{pid}/status"))?;
    let field = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
        kib.map(|kib| kib / 1024.0).ok_or_else(|| format!("process {pid} has no {name}"))
    };
    Ok((field("VmRSS:")?, field("VmHWM:")?))
}

/// Resets the peak of the resident memory.
pub fn reset_peak_memory(pid: u32) -> Result<(), String> {
    let path = format!("/proc/{pid}/clear_refs");
    std::fs::write(&path, "5").map_err(|error| format!("{path}: {error}"))
}

/// The disk space of all files below a directory.
pub fn directory_mib(dir: &Path) -> Result<f64, String> {
    let describe = |error: std::io::Error| format!("{}: {error}", dir.display());
    let mut total = 0.0;
    for entry in std::fs::read_dir(dir).map_err(describe)? {
        let entry = entry.map_err(describe)?;
        let metadata = entry.metadata().map_err(describe)?;
        total += match metadata.is_dir() {
            true => directory_mib(&entry.path())?,
            false => metadata.blocks() as f64 * 512.0 / MIB,
        };
    }
    Ok(total)
}

/// Removes a file, or all files below a directory, from the page cache. Pages that a process has mapped stay.
pub fn drop_cached(path: &Path) -> std::io::Result<()> {
    if path.is_dir() {
        return std::fs::read_dir(path)?.try_for_each(|entry| drop_cached(&entry?.path()));
    }
    if path.is_symlink() {
        return Ok(());
    }
    let file = std::fs::File::open(path)?;
    file.sync_data()?;
    Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?)
}

/// Waits until the process is nearly idle and all written data is on the disk.
pub async fn wait_until_idle(pid: u32) -> Result<(), String> {
    let started = std::time::Instant::now();
    let mut idle_samples = 0;
    while idle_samples < 2 {
        if started.elapsed() > IDLE_LIMIT {
            return Err(format!("the server is still busy after {IDLE_LIMIT:?} without clients"));
        }
        let before = cpu_seconds(pid)?;
        tokio::time::sleep(IDLE_SAMPLE).await;
        let share = (cpu_seconds(pid)? - before) / IDLE_SAMPLE.as_secs_f64();
        idle_samples = if share <= IDLE_SHARE { idle_samples + 1 } else { 0 };
    }
    rustix::fs::sync();
    Ok(())
}
