//! Checks of this machine against the settings of a node.

use super::check::{Check, sync_time};
use crate::cli::config::Config;
use crate::http::bodies::MemberBody;
use crate::net::address::port_of;
use crate::net::descriptors::OpenFileBudget;
use crate::units::{bytes, counted};
use crema_shard::memory::plan::{BASE_BYTES, Plan};
use rustix::process::{Resource, getrlimit};
use std::io::{self, ErrorKind, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

const SYNCS: u32 = 20;
/// No further sync starts after this time.
const MEASURING_TIME: Duration = Duration::from_secs(1);
const DISK_TIMEOUT: Duration = Duration::from_secs(10);

/// `exposed` has the warnings about listeners without protection.
pub(super) fn keys(config: &Config, exposed: &[String]) -> Vec<Check> {
    let protect = "Set cluster_key_file and requirepass_file, and remove --insecure.";
    let mut checks: Vec<_> = exposed.iter().map(|what| Check::warning("keys", what, protect)).collect();
    let files =
        [&config.cluster_key_file, &config.cluster_cert_key_file, &config.tls_key_file, &config.requirepass_file];
    let files: Vec<_> = files.into_iter().flatten().collect();
    for path in &files {
        // The group may read: Kubernetes passes secrets to a container in this way.
        let mode = std::fs::metadata(path).map_or(0, |file| file.permissions().mode() & 0o777);
        if mode & 0o026 != 0 {
            let what = format!("Other users can read or change {}: its mode is {mode:o}.", path.display());
            checks.push(Check::warning("keys", what, &format!("Run `chmod 600 {}`.", path.display())));
        }
    }
    match (checks.len(), files.len()) {
        (0, 0) => vec![Check::ok("keys", "The node listens only on loopback addresses, so it needs no key.")],
        (0, n) => vec![Check::ok("keys", format!("Other users cannot read the secrets ({}).", counted(n, "file")))],
        _ => checks,
    }
}

pub(super) struct Port {
    pub key: &'static str,
    addr: SocketAddr,
    error: Option<io::Error>,
}

impl Port {
    pub(super) fn is_in_use(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.kind() == ErrorKind::AddrInUse)
    }
}

/// Releases each port at once.
pub(super) fn bind_all(config: &Config) -> Vec<Port> {
    config.addrs().map(|(key, addr)| Port { key, addr, error: TcpListener::bind(addr).err() }).collect()
}

/// `own` is this node, if it runs.
pub(super) fn ports(ports: &[Port], own: Option<&MemberBody>) -> Vec<Check> {
    let held: Vec<u16> = own.into_iter().flat_map(super::cluster::addresses).map(|(_, addr)| port_of(addr)).collect();
    let (own, others): (Vec<_>, Vec<_>) = ports.iter().partition(|p| p.is_in_use() && held.contains(&p.addr.port()));
    let failures = others.into_iter().filter_map(|Port { key, addr, error }| {
        let error = error.as_ref()?;
        let (what, action) = match error.kind() {
            ErrorKind::AddrInUse => (
                "is in use".to_owned(),
                format!("`ss -ltnp sport = :{}` shows the process. Stop it, or choose another port.", addr.port()),
            ),
            ErrorKind::AddrNotAvailable => {
                ("is not an address of this machine".to_owned(), "Choose one that `ip address` shows.".to_owned())
            }
            ErrorKind::PermissionDenied => ("needs privileges".to_owned(), "Choose a port above 1023.".to_owned()),
            _ => (format!("cannot be used: {error}"), "Choose another address.".to_owned()),
        };
        Some(Check::failed("ports", format!("{key} {addr} {what}."), &action))
    });
    let failures: Vec<_> = failures.collect();
    match (failures.len(), own.len()) {
        (0, 0) => vec![Check::ok("ports", format!("All {} ports are free.", ports.len()))],
        (0, n) => vec![Check::ok("ports", format!("This node runs and holds {n} of its {} ports.", ports.len()))],
        _ => failures,
    }
}

/// The hard limit, because the node raises its soft limit to that.
pub(super) fn open_file_limit() -> u64 {
    getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX)
}

pub(super) fn open_files(limit: u64, max_clients: u64) -> Check {
    let budget = OpenFileBudget { limit: limit.try_into().unwrap_or(usize::MAX), nodes: 1, is_embedded: false };
    let (most, needed) = (budget.max_clients(), budget.limit_for(max_clients as usize));
    let allows = format!("The hard limit of this shell is {limit}");
    if most as u64 >= max_clients {
        return Check::ok("open files", format!("{allows}. That is enough for max_clients {max_clients}."));
    }
    let what = format!("{allows}. With that, the node accepts only {most} clients, but max_clients is {max_clients}.");
    let action =
        format!("Run `ulimit -n {needed}` as root, set LimitNOFILE in the systemd unit, or lower max_clients.");
    Check::warning("open files", what, &action)
}

pub(super) fn memory(max_memory: Option<u64>, machine: Option<u64>) -> Check {
    let Some(machine) = machine else { return Check::skipped("memory", "This system does not report its memory.") };
    let action = format!("Set max_memory to {}mb or less.", Plan::within(machine).max_memory >> 20);
    let has = format!("this machine or container has {}", bytes(machine));
    let risk = "The system kills a node that needs more";
    match max_memory {
        None => Check::warning("memory", format!("max_memory is not set, and {has}. {risk}."), &action),
        Some(limit) if limit + BASE_BYTES > machine => {
            let needs = format!("max_memory is {} and the program adds {}", bytes(limit), bytes(BASE_BYTES));
            Check::failed("memory", format!("{needs}, but {has}. {risk}."), &action)
        }
        Some(limit) => Check::ok("memory", format!("max_memory is {}, and {has}.", bytes(limit))),
    }
}

/// A node that joins may only serve clients, and needs no disk then.
pub(super) fn forgets(config: &Config) -> Option<Check> {
    let what = "Without data_dir, the cluster loses all data when all nodes stop.";
    let is_unintended = config.data_dir.is_none() && !config.ephemeral && !config.join;
    is_unintended.then(|| Check::warning("data", what, "Set data_dir. If the loss is intended, set ephemeral."))
}

pub(super) async fn disk(config: &Config) -> Vec<Check> {
    let Some(named) = config.data_dir.as_ref().or(config.state_dir.as_ref()) else {
        return vec![Check::skipped("disk", "Without data_dir, the node keeps its data only in memory.")];
    };
    let (path, shown) = (named.clone(), named.display());
    let measured = tokio::time::timeout(DISK_TIMEOUT, tokio::task::spawn_blocking(move || measure(&path))).await;
    let (sync, free) = match measured {
        Ok(Ok(Ok(measured))) => measured,
        Ok(Ok(Err(error))) => {
            let action = "Choose a directory that the user of the node can write to, on a disk with free space.";
            return vec![Check::failed("disk", format!("Cannot write to {shown}: {error}."), action)];
        }
        _ => {
            let what = format!("A write to {shown} has not ended after {} s.", DISK_TIMEOUT.as_secs());
            return vec![Check::failed("disk", what, "Look for errors of the disk with `dmesg`.")];
        }
    };
    if config.data_dir.is_none() {
        return vec![Check::ok("disk", format!("The node can write to {shown}."))];
    }
    let used = config.data_dir.as_deref().map_or(0, crate::disk::used_bytes);
    let data = config.max_memory.map(|size| crema_shard::memory::plan::data_limit(size.0)).filter(|limit| *limit > 0);
    let bound = |data| crate::disk::space::bound(data, config.checkpoint_log_bytes.0, config.shards);
    vec![sync_time("disk", &format!("in {shown}"), sync.as_micros() as u64), disk_space((used, free), data, bound)]
}

/// `bound` returns the space for so many bytes of data. The files that the node already has are a part of it.
fn disk_space((used, free): (u64, u64), most_data: Option<u64>, bound: impl Fn(u64) -> u64) -> Check {
    let needed = bound(most_data.unwrap_or(0));
    let for_data = if most_data.is_some() { "" } else { ", and five times its data, which no max_memory limits" };
    let what = format!(
        "{} are free, and the node uses {}. It can need {}{for_data}.",
        bytes(free),
        bytes(used),
        bytes(needed)
    );
    // Without a limit, the next checkpoint can be about as large as the present files.
    match free >= needed.saturating_sub(used) && (most_data.is_some() || free >= needed + used) {
        true => Check::ok("disk space", what),
        false => Check::warning("disk space", what, "Free some space, or move data_dir to a larger disk."),
    }
}

/// Returns the mean time of a sync, and the free bytes. Leaves no file and no directory behind.
fn measure(named: &Path) -> io::Result<(Duration, u64)> {
    // The node creates directories that are missing.
    let directory = named.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let path = directory.join(format!(".crema-doctor-{}", std::process::id()));
    let mut file = std::fs::File::create_new(&path)?;
    std::fs::remove_file(&path)?;
    let (start, mut syncs) = (Instant::now(), 0);
    while syncs == 0 || (syncs < SYNCS && start.elapsed() < MEASURING_TIME) {
        file.write_all(&[1; 4096])?;
        file.sync_data()?;
        syncs += 1;
    }
    let (mean, space) = (start.elapsed() / syncs, rustix::fs::fstatvfs(&file)?);
    Ok((mean, space.f_bavail.saturating_mul(space.f_frsize)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::doctor::check::Verdict;

    #[test]
    fn the_disk_must_have_room_for_the_bound_of_the_data() {
        let check = |used_mb: u64, free_mb: u64, data_mb: Option<u64>| {
            let bound = |data| crate::disk::space::bound(data, 512 << 20, 16);
            disk_space((used_mb << 20, free_mb << 20), data_mb.map(|mb| mb << 20), bound)
        };
        assert!(check(0, 1_000, Some(100)).what.contains("can need 740"));
        let checks =
            [check(400, 340, Some(100)), check(400, 339, Some(100)), check(900, 1_140, None), check(900, 500, None)];
        assert_eq!(checks.map(|check| matches!(check.result, Verdict::Ok)), [true, false, true, false]);
    }
}
