//! The resident memory of a node, as the packaged program would have it.
//!
//! The program under test is not optimised, so it has twice the code. A node does not count that against its limit.

use super::{Context, Failure, Result};

/// The resident code of the packaged program.
const CODE_BYTES: u64 = 20 << 20;

/// The bytes that are resident now.
pub fn now(pid: u32) -> Result<u64> {
    read(pid, "VmRSS:")
}

/// The most bytes that were resident since the start of the process.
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
    Ok(bytes(name)? - bytes("RssFile:")?.saturating_sub(CODE_BYTES))
}
