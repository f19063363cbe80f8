//! What the operating system reports about the machine and about this process.
//!
//! A function returns `None` if the system does not report its figure, as Linux without `/proc`. No function waits
//! for a disk.

#[cfg_attr(target_os = "macos", path = "macos.rs")]
#[cfg_attr(not(target_os = "macos"), path = "linux.rs")]
mod platform;

#[cfg(feature = "cli")]
pub(crate) use platform::program;
pub(crate) use platform::{Thread, container_bytes, open_files, threads};

use rustix::time::{ClockId, clock_gettime};

/// The memory of the machine, or that of the container if it has less.
pub(crate) fn memory_bytes() -> Option<u64> {
    container_bytes().or_else(platform::installed_bytes)
}

/// The resident memory of the process, with the code of the program.
pub(crate) fn resident_bytes() -> Option<u64> {
    platform::resident().map(|resident| resident.all)
}

/// The resident memory that the promise of `max_memory` counts. The system shares the pages of the code, and can drop them.
pub(crate) fn anonymous_bytes() -> Option<u64> {
    platform::resident().map(|resident| resident.anonymous)
}

struct Resident {
    all: u64,
    anonymous: u64,
}

/// The processor time of the process, in seconds.
pub(crate) struct ProcessorTime {
    pub user: f64,
    pub system: f64,
}

impl ProcessorTime {
    /// If the system reports only the sum, it counts as user time.
    pub(crate) fn now() -> ProcessorTime {
        platform::processor_time().unwrap_or_else(|| ProcessorTime { user: processor_seconds(), system: 0.0 })
    }
}

/// The processor time of the process, user and system together.
pub(crate) fn processor_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Whether this system should report the memory, the threads and the files of a process.
#[cfg(test)]
pub(crate) fn reports_processes() -> bool {
    cfg!(target_os = "macos") || std::path::Path::new("/proc/self").exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_the_machine_is_known() {
        assert!(memory_bytes().is_some_and(|bytes| (64 << 20..1 << 50).contains(&bytes)), "{:?}", memory_bytes());
    }

    #[test]
    fn the_figures_of_the_process_are_plausible_or_absent() {
        let figures = [resident_bytes(), anonymous_bytes(), threads(), open_files()];
        if !reports_processes() {
            return assert_eq!(figures, [None; 4]);
        }
        let [all, anonymous, threads, files] = figures.map(Option::unwrap);
        assert!((1 << 20..1 << 40).contains(&all) && (1 << 16..1 << 40).contains(&anonymous), "{anonymous} of {all}");
        assert!(threads >= 1 && files >= 3, "{threads} threads, {files} files");
    }

    #[test]
    fn user_and_system_time_add_up() {
        let (before, time, after) = (processor_seconds(), ProcessorTime::now(), processor_seconds());
        // Linux rounds each part down to a hundredth of a second.
        assert!((before - 0.05..=after + 0.05).contains(&(time.user + time.system)), "{} {}", time.user, time.system);
    }
}
