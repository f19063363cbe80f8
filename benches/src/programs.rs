//! Finds the measured programs, and names their versions and the machine.

use crema_tests::process::{Failure, Result, binary};
use std::path::PathBuf;

/// The name of each system, and its program.
pub(crate) const PEERS: [(&str, &str); 2] = [("Redis", "redis-server"), ("Valkey", "valkey-server")];

pub(crate) fn installed(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// Fails unless the program is that of the named system. Valkey also installs itself as `redis-server`.
pub(crate) fn required(name: &str, program: &str) -> Result<PathBuf> {
    let path =
        installed(program).ok_or_else(|| Failure::new(format!("{program} is not on the PATH: install {name}")))?;
    match first_line(program, &["--version"]) {
        Some(line) if line.starts_with(name) => Ok(path),
        _ => Err(Failure::new(format!("{} is not {name}: put {name}'s directory first on the PATH", path.display()))),
    }
}

/// The version and commit that the measured `crema` reports, its build, and the processor.
///
/// `CREMA_BUILD` names the build of `CREMA_BIN`.
pub(crate) fn crema_and_machine() -> Result<String> {
    let program = binary::crema()?.to_string_lossy();
    let version = first_line(&program, &["--version"])
        .ok_or_else(|| Failure::new(format!("{program} reports no version: check CREMA_BIN")))?;
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "))
        .map_or(std::env::consts::ARCH, |(_, m)| m);
    let cores = std::thread::available_parallelism().map_or(0, |n| n.get());
    let build = match std::env::var_os("CREMA_BIN") {
        Some(_) => std::env::var("CREMA_BUILD").unwrap_or_else(|_| "an unnamed build".to_owned()),
        None => format!("profile {}", binary::profile()),
    };
    Ok(format!("{version}, {build}, on {cores} cores of {model}"))
}

/// Of those [`PEERS`] that are installed.
pub(crate) fn peer_versions() -> String {
    Vec::from_iter(PEERS.iter().filter_map(|(_, program)| version_of(program))).join(", ")
}

/// With its name.
pub(crate) fn version_of(program: &str) -> Option<String> {
    let line = first_line(program, &["--version"])?;
    let number = line.split(|c: char| c != '.' && !c.is_ascii_digit()).find(|word| word.contains('.'))?;
    Some(format!("{program} {number}"))
}

/// What a program prints first. `None` if it is not installed.
pub(crate) fn first_line(program: &str, args: &[&str]) -> Option<String> {
    let output = std::process::Command::new(program).args(args).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).lines().next()?.trim().to_owned();
    (!text.is_empty()).then_some(text)
}
