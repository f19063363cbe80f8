//! The figures of Linux, from `/proc` and the control groups.

use super::{ProcessorTime, Resident};
use std::fs::read_to_string;
use std::path::PathBuf;
use std::time::Duration;

/// The roots of both versions of control groups. In a container, they have its limits.
const ROOT_GROUPS: &str = "1:memory:/\n0::/";

/// `None` unless a control group allows less than the machine has.
pub(crate) fn container_bytes() -> Option<u64> {
    let files = cgroup_files(read_to_string("/proc/self/cgroup").as_deref().unwrap_or(ROOT_GROUPS));
    let limits = files.iter().filter_map(|file| read_to_string(file).ok()?.trim().parse().ok());
    limits.min().filter(|limit| Some(*limit) < installed_bytes())
}

/// The file comes first, because LXC puts the limit of its container there.
pub(super) fn installed_bytes() -> Option<u64> {
    read_to_string("/proc/meminfo").ok().as_deref().and_then(meminfo_total).or_else(sysinfo_total)
}

#[cfg(target_os = "linux")]
fn sysinfo_total() -> Option<u64> {
    let info = rustix::system::sysinfo();
    (info.totalram as u64).checked_mul(info.mem_unit.into())
}

#[cfg(not(target_os = "linux"))]
fn sysinfo_total() -> Option<u64> {
    None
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

pub(super) fn resident() -> Option<Resident> {
    let text = read_to_string("/proc/self/statm").ok()?;
    let bytes = |pages: &str| Some(pages.parse::<u64>().ok()? * rustix::param::page_size() as u64);
    let mut fields = text.split_whitespace().skip(1).map(bytes);
    let (all, of_files) = (fields.next()??, fields.next()??);
    Some(Resident { all, anonymous: all.saturating_sub(of_files) })
}

pub(crate) fn threads() -> Option<u64> {
    let status = read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix("Threads:"))?.trim().parse().ok()
}

pub(crate) fn open_files() -> Option<u64> {
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count() as u64)
}

pub(super) fn processor_time() -> Option<ProcessorTime> {
    let text = read_to_string("/proc/self/stat").ok()?;
    // The name before the last bracket can contain blanks.
    let mut fields = text.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut seconds =
        || Some(fields.next()?.parse::<u64>().ok()? as f64 / rustix::param::clock_ticks_per_second() as f64);
    Some(ProcessorTime { user: seconds()?, system: seconds()? })
}

/// A thread of this process.
#[derive(Debug)]
pub(crate) struct Thread(Option<PathBuf>);

impl Thread {
    pub(crate) fn current() -> Thread {
        Thread(std::fs::canonicalize("/proc/thread-self").ok())
    }

    /// For how long it has run, or has waited for a processor. The pauses of a container's quota count as waits.
    pub(crate) fn runnable_time(&self) -> Option<Duration> {
        let text = read_to_string(self.0.as_ref()?.join("schedstat")).ok()?;
        let mut nanos = text.split_whitespace().map(|field| field.parse::<u64>().ok());
        // Some sandboxes have the file, and count nothing.
        Some(Duration::from_nanos(nanos.next()?? + nanos.next()??)).filter(|time| !time.is_zero())
    }
}

/// The file of this program. Without `/proc`, it is the name under which the program was started.
#[cfg(feature = "cli")]
pub(crate) fn program() -> std::io::Result<PathBuf> {
    std::env::current_exe().or_else(|error| std::env::args_os().next().map(Into::into).ok_or(error))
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
        assert_eq!(cgroup_files(ROOT_GROUPS), [v1[2].clone(), files[3].clone()]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_system_call_reports_the_memory_of_the_machine() {
        assert!(sysinfo_total() >= installed_bytes() && sysinfo_total() < Some(1 << 50), "{:?}", sysinfo_total());
    }

    #[test]
    fn the_code_is_not_anonymous() {
        let Some(Resident { all, anonymous }) = resident() else { return assert!(!crate::system::reports_processes()) };
        assert!(all - anonymous >= 1 << 20, "{anonymous} of {all}");
    }
}
