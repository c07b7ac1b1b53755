//! Detects how much memory this process may use.

use std::fs;
use std::path::Path;

/// Mount point of the control groups (cgroups).
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Returns the bytes of memory that this process may use: the machine's memory, or the cgroup limit if that is lower.
pub fn memory() -> u64 {
    // In an LXC container, only `/proc/meminfo` shows the limit: `sysinfo` reports the host's memory, and the cgroup
    // may be hidden.
    let total_kib = read_field(Path::new("/proc/meminfo"), "MemTotal:").filter(|kib| *kib > 0);
    let bytes = total_kib.map_or_else(host_memory, |kib| kib.saturating_mul(1024));
    let proc_cgroup = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(Path::new(CGROUP_ROOT), &proc_cgroup).map_or(bytes, |limit| limit.min(bytes))
}

fn host_memory() -> u64 {
    let machine = rustix::system::sysinfo();
    // The integer types of the `sysinfo` fields depend on the architecture.
    machine.totalram as u64 * u64::from(machine.mem_unit)
}

/// Returns the number after `name` in a file that has one field per line.
fn read_field(file: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// Returns the lowest memory limit among a process's cgroups and their ancestors. `proc_cgroup` is the content of
/// `/proc/self/cgroup`.
fn cgroup_limit(groups: &Path, proc_cgroup: &str) -> Option<u64> {
    let limits = proc_cgroup.lines().flat_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let root = match controllers {
            // cgroup v2 has one hierarchy for all controllers, so its line in `/proc/self/cgroup` lists none. cgroup v1
            // has one hierarchy per controller.
            "" => Some(groups.to_owned()),
            _ => {
                controllers.split(',').any(|controller| controller == "memory").then(|| groups.join("memory"))
            }
        };
        root.and_then(|root| lowest_limit(&root, path.trim_start_matches('/')))
    });
    limits.min()
}

fn lowest_limit(root: &Path, path: &str) -> Option<u64> {
    // Without a limit, these files contain "max" or a huge number. With cgroup v1, a container sees only its own
    // cgroup, mounted at the root.
    const FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let group = root.join(path);
    let groups = group.ancestors().take_while(|group| group.starts_with(root));
    let files = groups.flat_map(|group| FILES.map(|file| group.join(file)));
    // cgroup v1 also reports the limit that is inherited from ancestors which this process cannot see.
    let inherited = read_field(&root.join("memory.stat"), "hierarchical_memory_limit");
    files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok()).chain(inherited).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_cgroup_limit_applies() {
        let dir = tempfile::tempdir().expect("a folder");
        let groups = dir.path();
        assert_eq!(cgroup_limit(groups, "0::/a/b\n"), None);
        fs::create_dir_all(groups.join("a/b")).expect("made");
        let limit = |group: &str, limit: &str| {
            fs::write(groups.join(group).join("memory.max"), limit).expect("written");
        };
        limit("a/b", "max\n");
        assert_eq!(cgroup_limit(groups, "0::/a/b\n"), None);
        limit("a", "3000\n");
        assert_eq!(cgroup_limit(groups, "1:name=systemd:/x\n0::/a/b\n"), Some(3000));
        limit("a/b", "5000\n");
        assert_eq!(cgroup_limit(groups, "0::/a/b\n"), Some(3000));
        assert_eq!(cgroup_limit(groups, "0::/\n"), None, "limits of other groups");
        fs::create_dir(groups.join("memory")).expect("made");
        fs::write(groups.join("memory/memory.limit_in_bytes"), "2000\n").expect("written");
        let both = "4:cpu,memory:/docker/7\n3:cpu:/\n";
        assert_eq!(cgroup_limit(groups, both), Some(2000));
        fs::create_dir_all(groups.join("memory/docker/7")).expect("made");
        fs::write(groups.join("memory/docker/7/memory.limit_in_bytes"), "1000\n").expect("written");
        assert_eq!(cgroup_limit(groups, both), Some(1000));
        let statistics = "cache 0\nhierarchical_memory_limit 500\nhierarchical_memsw_limit 400\n";
        fs::write(groups.join("memory/memory.stat"), statistics).expect("written");
        assert_eq!(cgroup_limit(groups, both), Some(500));
        assert!(memory() > 0);
    }
}
