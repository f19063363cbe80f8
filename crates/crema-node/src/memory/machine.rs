//! The memory of the machine, or of the container.

const UNKNOWN_MACHINE: u64 = 1 << 30;

/// The pool of a node without `max_memory`.
pub(crate) fn pool() -> u64 {
    crema_shard::memory::plan::pool_of_machine(bytes().unwrap_or(UNKNOWN_MACHINE))
}

/// Of the machine or of its control group, if that is lower.
pub(crate) fn bytes() -> Option<u64> {
    container_bytes().or_else(installed_bytes)
}

/// `None` unless a control group allows less than the machine has.
pub(crate) fn container_bytes() -> Option<u64> {
    let files = cgroup_files(&std::fs::read_to_string("/proc/self/cgroup").ok()?);
    let limits = files.iter().filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    limits.min().filter(|limit| Some(*limit) < installed_bytes())
}

fn installed_bytes() -> Option<u64> {
    meminfo_total(&std::fs::read_to_string("/proc/meminfo").ok()?)
}

fn meminfo_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Memory limits of this process's control groups and their parents, for cgroup v1 and v2. In a container, only the
/// root may exist.
fn cgroup_files(groups: &str) -> Vec<String> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            names if names.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        let mut path = path.trim_end_matches('/');
        loop {
            files.push(format!("{root}{path}/{file}"));
            match path.rfind('/') {
                Some(parent) => path = &path[..parent],
                None => break,
            }
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_limit_of_a_container_counts() {
        assert_eq!(meminfo_total("MemTotal:       24617484 kB\nMemFree: 1 kB\n"), Some(24_617_484 * 1024));
        assert_eq!(meminfo_total("MemFree: 1 kB\n"), None);
        let files = cgroup_files("12:cpu,memory:/a/b\n3:cpu:/x\n0::/\n");
        let v1 = ["/a/b", "/a", ""].map(|path| format!("/sys/fs/cgroup/memory{path}/memory.limit_in_bytes"));
        assert_eq!(files[..3], v1);
        assert_eq!(files[3..], ["/sys/fs/cgroup/memory.max"]);
        assert!(cgroup_files("nonsense\n::\n").len() <= 1);
        assert!(pool() >= 1 << 20);
    }
}
