//! The anonymous memory of a node, which its promise counts.

use super::{Context, Failure, Result};

/// The bytes that are resident now.
pub fn now(pid: u32) -> Result<u64> {
    read(pid, "VmRSS:")
}

/// The most bytes since the start of the process. Linux has only a peak with the code, so code that was loaded after
/// that peak makes this slightly too low.
pub fn peak(pid: u32) -> Result<u64> {
    read(pid, "VmHWM:")
}

fn read(pid: u32, name: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).context(format!("process {pid}"))?;
    let bytes = |name: &str| {
        let text = status.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"));
        let kilobytes = text.and_then(|text| text.trim().parse::<u64>().ok());
        kilobytes.map(|kilobytes| kilobytes << 10).ok_or_else(|| Failure::new(format!("process {pid} has no {name}")))
    };
    Ok(bytes(name)? - bytes("RssFile:")?)
}
