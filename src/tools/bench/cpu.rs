//! Reads the resource usage of processes from `/proc`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// The unit of the CPU times in `/proc/PID/stat`, on every Linux.
const TICK: Duration = Duration::from_millis(10);

/// The resource usage of processes since they started.
#[derive(Debug, Default)]
pub struct UsageCounters {
    /// The total CPU time, in whole ticks. It includes threads that have exited.
    cpu: Duration,
    /// The name and usage of each live thread, by thread ID. These CPU times have nanosecond precision.
    threads: BTreeMap<u32, (String, Usage)>,
}

/// The resource usage of processes between two readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu: Duration,
    /// Voluntary and involuntary context switches. Threads that exited between the two readings are not included.
    pub context_switches: u64,
}

impl UsageCounters {
    /// Reads the combined usage of several processes. Returns `None` if `pids` is empty or a process cannot be read.
    pub fn read(pids: &[u32]) -> Option<Self> {
        let mut total = Self::default();
        for pid in pids {
            total.cpu += cpu_of(*pid)?;
            for task in fs::read_dir(format!("/proc/{pid}/task")).ok()? {
                let task = task.ok()?;
                let id = task.file_name().to_str()?.parse().ok()?;
                // A thread that exits after the directory listing is skipped. Its CPU time still counts in the process
                // total.
                if let Some(usage) = Usage::read_thread(&task.path()) {
                    let name = fs::read_to_string(task.path().join("comm")).unwrap_or_default();
                    total.threads.insert(id, (name.trim_end().to_owned(), usage));
                }
            }
        }
        if pids.is_empty() { None } else { Some(total) }
    }

    /// Returns the usage since an earlier reading of the same processes. The CPU time is the sum over the live threads,
    /// which is exact to the nanosecond. If threads have exited, the process's time in ticks is larger, and is used
    /// instead.
    pub fn since(&self, before: &Self) -> Usage {
        let mut total = Usage::default();
        self.by_thread_since(before).values().for_each(|usage| total.add(usage));
        // Subtract one clock tick, because each reading of the CPU time is rounded down and the difference could be too
        // high.
        let ticks = self.cpu.saturating_sub(before.cpu).saturating_sub(TICK);
        Usage { cpu: total.cpu.max(ticks), ..total }
    }

    /// Returns the usage of the live threads since an earlier reading, summed by thread name.
    pub fn by_thread_since(&self, before: &Self) -> BTreeMap<String, Usage> {
        let mut by_name = BTreeMap::<_, Usage>::new();
        for (id, (name, usage)) in &self.threads {
            let before = before.threads.get(id).map(|(_, usage)| *usage).unwrap_or_default();
            by_name.entry(name.clone()).or_default().add(&Usage {
                cpu: usage.cpu.saturating_sub(before.cpu),
                context_switches: usage.context_switches.saturating_sub(before.context_switches),
            });
        }
        by_name
    }
}

impl Usage {
    fn add(&mut self, more: &Self) {
        self.cpu += more.cpu;
        self.context_switches += more.context_switches;
    }

    fn read_thread(task: &Path) -> Option<Self> {
        let times = fs::read_to_string(task.join("schedstat")).ok()?;
        let status = fs::read_to_string(task.join("status")).ok()?;
        let switches = status.lines().filter(|line| line.contains("ctxt_switches:"));
        let switches = switches.filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
        Some(Self {
            cpu: Duration::from_nanos(times.split_whitespace().next()?.parse().ok()?),
            context_switches: switches.sum(),
        })
    }
}

/// Returns the user and system time of a process since it started, including threads that have exited.
fn cpu_of(pid: u32) -> Option<Duration> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The process name in parentheses can contain any character. The two times are the 12th and 13th fields after it.
    let (_, fields) = text.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11).map(str::parse::<u32>);
    Some(TICK * (times.next()?.ok()? + times.next()?.ok()?))
}

/// Returns the total resident memory of the processes in bytes, or `None` if `pids` is empty or a process cannot be
/// read.
pub fn resident_bytes(pids: &[u32]) -> Option<u64> {
    if pids.is_empty() { None } else { pids.iter().map(|pid| resident_bytes_of(*pid)).sum() }
}

fn resident_bytes_of(pid: u32) -> Option<u64> {
    // `status` reports kB. The other `/proc` files count pages, whose size differs between ARM servers.
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix(" kB")?;
    Some(kib.parse::<u64>().ok()? << 10)
}

/// Returns the bytes of page cache that the processes have dirtied, or `None` if `pids` is empty or a process cannot be
/// read. The kernel counts whole folios, so the device may receive less.
pub fn written_bytes(pids: &[u32]) -> Option<u64> {
    if pids.is_empty() { None } else { pids.iter().map(|pid| written_bytes_of(*pid)).sum() }
}

fn written_bytes_of(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: when a thread exits, its earlier usage must not be subtracted from that of the other threads.
    #[test]
    fn an_ended_thread_does_not_reduce_the_usage() {
        let usage = |millis| Usage { cpu: Duration::from_millis(millis), context_switches: millis };
        let reading = |cpu, threads: &[(u32, u64)]| UsageCounters {
            cpu: Duration::from_millis(cpu),
            threads: threads.iter().map(|(id, millis)| (*id, (String::new(), usage(*millis)))).collect(),
        };
        let before = reading(5100, &[(1, 100), (2, 5000)]);
        assert_eq!(reading(5360, &[(1, 150), (2, 5200), (3, 5)]).since(&before), usage(255));
        assert_eq!(reading(5150, &[(1, 150)]).since(&before), usage(50));
        let used_before_it_ended = Usage { cpu: Duration::from_millis(390), context_switches: 50 };
        assert_eq!(reading(5500, &[(1, 150)]).since(&before), used_before_it_ended);
    }

    #[cfg(not(portable))]
    #[test]
    fn usage_of_this_process_is_read() {
        let reading = UsageCounters::read(&[std::process::id()]).expect("this process is running");
        assert!(
            !reading.threads.is_empty() && reading.threads.values().any(|(_, usage)| !usage.cpu.is_zero())
        );
        assert!(UsageCounters::read(&[]).is_none());
    }
}
