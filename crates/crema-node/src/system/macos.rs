//! The figures of macOS, from `sysctl` and libproc.

use super::{ProcessorTime, Resident};
use libproc::pid_rusage::{RUsageInfoV0, pidrusage};
use libproc::proc_pid::pidinfo;
use libproc::task_info::TaskInfo;
use sysctl::{Ctl, Sysctl};

fn usage() -> Option<RUsageInfoV0> {
    pidrusage(std::process::id() as i32).ok()
}

/// macOS has no control groups.
pub(crate) fn container_bytes() -> Option<u64> {
    None
}

pub(super) fn installed_bytes() -> Option<u64> {
    Ctl::new("hw.memsize").ok()?.value_string().ok()?.parse().ok()
}

/// The resident size still counts the pages that the allocator has returned. The footprint does not, and it has no code.
pub(super) fn resident() -> Option<Resident> {
    usage().map(|usage| Resident { all: usage.ri_resident_size, anonymous: usage.ri_phys_footprint })
}

pub(crate) fn threads() -> Option<u64> {
    pidinfo::<TaskInfo>(std::process::id() as i32, 0).ok()?.pti_threadnum.try_into().ok()
}

pub(crate) fn open_files() -> Option<u64> {
    Some(std::fs::read_dir("/dev/fd").ok()?.count() as u64)
}

/// The unit of these times depends on the processor, so we use only their ratio.
pub(super) fn processor_time() -> Option<ProcessorTime> {
    let usage = usage()?;
    let unit = super::processor_seconds() / (usage.ri_user_time + usage.ri_system_time).max(1) as f64;
    Some(ProcessorTime { user: usage.ri_user_time as f64 * unit, system: usage.ri_system_time as f64 * unit })
}

/// A thread of this process.
#[derive(Debug)]
pub(crate) struct Thread;

impl Thread {
    pub(crate) fn current() -> Thread {
        Thread
    }

    /// macOS does not report for how long a thread has waited for a processor.
    pub(crate) fn runnable_time(&self) -> Option<std::time::Duration> {
        None
    }
}

/// The file of this program.
#[cfg(feature = "cli")]
pub(crate) fn program() -> std::io::Result<std::path::PathBuf> {
    std::env::current_exe()
}
