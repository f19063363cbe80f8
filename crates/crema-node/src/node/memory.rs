//! Keeps the resident memory of the process near `max_memory` by reducing the share for data.
//!
//! Accounting cannot see fragmentation, connection buffers and the log's overhead. While resident memory is too high,
//! data gets a smaller share, and leaders evict.
//!
//! **Clients** need memory for requests and replies. Data may take three quarters of the limit and logs a sixteenth.
//! Clients always get an eighth. The rest is for snapshot transfers and fragmentation.
//!
//! Most nodes are not full, and one reply can exceed an eighth. So clients get half of the unused memory if that is
//! more. The other half is for data that arrives before the next check.

use crate::resident::{BASE, CLIENT_PARTS};
use crema_shard::limits::WHOLE_SHARE;
use std::time::Duration;

/// Frames, logs and pages of the allocator can take so much before the next check. With less room, clients wait sooner.
pub(crate) const BURST_BYTES: u64 = 24 << 20;
/// For the short requests of about a hundred clients.
pub(crate) const LEAST_CLIENT_BYTES: u64 = 3 << 20;
/// Without a limit, clients get 1/4 of the machine's memory.
const MACHINE_PARTS: u64 = 4;
const UNKNOWN_MACHINE: u64 = 1 << 30;
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Checks below the goal before the share rises.
const CALM_CHECKS: u32 = 5;
/// Freed memory leaves the process slowly. A small excess must also last for so many checks, before it counts.
const CHECKS_BETWEEN_CUTS: u32 = 3;
/// Bounds the eviction when resident memory does not shrink.
const LEAST_SHARE: u8 = WHOLE_SHARE / 4;
/// The overhead of a small node hardly depends on its data. So it keeps this much of its limit, or half of it.
const KEPT_BYTES: u64 = 64 << 20;

#[doc(hidden)]
#[derive(Debug)]
pub struct Pressure {
    limit: u64,
    share: u8,
    calm: u32,
    since_cut: u32,
    at_cut: u64,
    /// Checks above the goal in a row.
    above: u32,
    /// The most resident bytes of the calm checks.
    peak: u64,
    /// The fewest resident bytes since the limit has changed; 0 if it never has.
    lowest: u64,
}

impl Pressure {
    pub(crate) fn new(limit: u64) -> Pressure {
        Pressure {
            limit,
            share: WHOLE_SHARE,
            calm: 0,
            since_cut: CHECKS_BETWEEN_CUTS,
            at_cut: 0,
            above: 0,
            peak: 0,
            lowest: 0,
        }
    }

    /// For a process that had another limit. Evicted keys leave scattered holes, so it may never shrink to the new
    /// limit. More eviction would not help, and only growth counts.
    pub(crate) fn after_change(limit: u64) -> Pressure {
        Pressure { lowest: u64::MAX, ..Pressure::new(limit) }
    }

    /// Returns the share for data, in parts of [`WHOLE_SHARE`].
    ///
    /// The goal is limit + [`BASE`] - a margin. Above it, the share drops by the excess. Below it, the share
    /// rises by half of the room. So a burst of requests costs data only for seconds.
    pub(crate) fn look(&mut self, resident: u64) -> u8 {
        let part = self.part();
        self.lowest = self.lowest.min(resident);
        // A burst is no smaller on a small node.
        let margin = (self.limit / 32 * 3).max((self.limit / 5).min(BURST_BYTES / 2));
        let goal = (self.limit + BASE - margin).max(self.lowest + self.limit / 16);
        self.since_cut = self.since_cut.saturating_add(1);
        self.above = if resident > goal { self.above.saturating_add(1) } else { 0 };
        let is_calm = resident + part < goal;
        (self.calm, self.peak) = if is_calm { (self.calm + 1, self.peak.max(resident)) } else { (0, 0) };
        if self.above >= CHECKS_BETWEEN_CUTS || resident > goal + self.limit / 16 {
            if self.since_cut >= CHECKS_BETWEEN_CUTS || resident > self.at_cut + part {
                let over = (resident - goal).div_ceil(part).clamp(1, u64::from(WHOLE_SHARE / 8)) as u8;
                self.share = self.share.saturating_sub(over).max(self.least_share());
                (self.since_cut, self.at_cut) = (0, resident);
            }
        } else if self.calm >= CALM_CHECKS {
            let room = (goal.saturating_sub(self.peak) / part / 2).clamp(1, u64::from(WHOLE_SHARE / 8)) as u8;
            self.share = (self.share + room).min(WHOLE_SHARE);
            (self.calm, self.peak) = (0, 0);
        }
        self.share
    }

    /// Bytes that data has given up. They are not for clients, or data would never get them back.
    pub(crate) fn given_up(&self) -> u64 {
        u64::from(WHOLE_SHARE - self.share) * self.part()
    }

    pub(crate) fn least_share(&self) -> u8 {
        (KEPT_BYTES / self.part()).clamp(LEAST_SHARE.into(), (WHOLE_SHARE / 2).into()) as u8
    }

    fn part(&self) -> u64 {
        (self.limit / u64::from(WHOLE_SHARE)).max(1)
    }
}

/// Clients use `held` of the `resident` bytes.
pub(crate) fn for_clients(limit: u64, resident: u64, held: u64) -> u64 {
    let others = resident.saturating_sub(held);
    let unused = (limit + BASE).saturating_sub(others);
    (unused / 2).max(limit / CLIENT_PARTS)
}

pub(crate) fn for_clients_unlimited() -> u64 {
    machine().unwrap_or(UNKNOWN_MACHINE) / MACHINE_PARTS
}

/// Of the machine or of its control group, if that is lower.
pub(crate) fn machine() -> Option<u64> {
    let total = meminfo_total(&std::fs::read_to_string("/proc/meminfo").ok()?)?;
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = cgroup_files(&groups);
    let limits = limits.iter().filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    Some(limits.chain([total]).min().unwrap_or(total))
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

    const LIMIT: u64 = 256 << 20;

    #[test]
    fn a_full_node_can_return_what_an_empty_one_takes() {
        for limit in [16 << 20, 64 << 20, 128 << 20, LIMIT, 1 << 30, 6 << 30, 1 << 40] {
            let with = |resident| crema_shard::Ledger::new(for_clients(limit, resident, 0));
            assert!(with(limit + BASE).max_reply_bytes() > with(0).max_request_bytes() as u64, "{limit}");
        }
    }

    #[test]
    fn after_a_lower_limit_only_growth_costs_data() {
        let mut p = Pressure::after_change(LIMIT);
        let shrinking = (0..100).map(|check| 4 * LIMIT - check * LIMIT / 50).chain([2 * LIMIT; 100]);
        assert!(shrinking.into_iter().all(|resident| p.look(resident) == WHOLE_SHARE));
        assert!(p.look(2 * LIMIT + LIMIT / 4) < WHOLE_SHARE);
    }

    #[test]
    fn the_share_drops_at_once_and_rises_in_steps() {
        let mut p = Pressure::new(LIMIT);
        assert_eq!(p.look(LIMIT), WHOLE_SHARE);
        let over = LIMIT + BASE + (16 << 20);
        let first = p.look(over);
        assert!(first < WHOLE_SHARE - 4, "{first}");
        assert_eq!(p.look(over), first, "no second cut before memory is freed");
        assert!(p.look(over + (8 << 20)) < first, "a second cut while memory grows");
        for _ in 0..100 {
            p.look(over);
        }
        assert_eq!(p.look(over), LEAST_SHARE, "the share has a lower bound");
        for _ in 0..CALM_CHECKS {
            p.look(LIMIT / 2);
        }
        assert_eq!(p.look(LIMIT / 2), LEAST_SHARE + WHOLE_SHARE / 8);
        for _ in 0..CALM_CHECKS * 5 {
            p.look(LIMIT / 2);
        }
        assert_eq!(p.look(LIMIT / 2), WHOLE_SHARE);
        // The allocator returns memory in waves.
        let goal = LIMIT + BASE - LIMIT / 32 * 3;
        (0..1000).for_each(|check| _ = p.look(if check % 3 == 0 { goal } else { goal + (4 << 20) }));
        assert_eq!((p.share, p.given_up()), (WHOLE_SHARE, 0));
        // Between the goal and one part below it, the share is constant.
        let mut steady = Pressure::new(LIMIT);
        steady.look(over);
        let share = steady.share;
        (0..1000).for_each(|_| _ = steady.look(LIMIT + BASE - LIMIT / 32 * 3));
        assert_eq!(steady.share, share);
    }

    #[test]
    fn a_small_node_leaves_room_for_a_burst() {
        for (resident, is_whole) in [(84 << 20, true), (86 << 20, false)] {
            let mut p = Pressure::new(64 << 20);
            assert_eq!((0..10).all(|_| p.look(resident) == WHOLE_SHARE), is_whole);
        }
    }

    #[test]
    fn a_small_node_keeps_half_of_its_data() {
        let mut p = Pressure::new(64 << 20);
        assert_eq!((0..100).map(|_| p.look(LIMIT)).last(), Some(WHOLE_SHARE / 2));
    }

    #[test]
    fn clients_get_half_of_the_unused_memory_and_at_least_an_eighth() {
        let mb = |n: u64| n << 20;
        // A node with 64 MB of data can answer an MGET of all of it.
        let some = for_clients(LIMIT, mb(110), mb(0));
        assert!((mb(80)..mb(100)).contains(&some), "{some}");
        assert_eq!(
            for_clients(LIMIT, mb(110 + 70), mb(70)),
            some,
            "memory that clients use does not lower their limit"
        );
        assert_eq!(for_clients(LIMIT, mb(250), mb(10)), LIMIT / 8);
        assert_eq!(for_clients(LIMIT, u64::MAX, 0), LIMIT / 8);
    }

    #[test]
    fn the_memory_limit_of_a_container_counts() {
        assert_eq!(meminfo_total("MemTotal:       24617484 kB\nMemFree: 1 kB\n"), Some(24_617_484 * 1024));
        assert_eq!(meminfo_total("MemFree: 1 kB\n"), None);
        let files = cgroup_files("12:cpu,memory:/a/b\n3:cpu:/x\n0::/\n");
        let v1 = ["/a/b", "/a", ""].map(|path| format!("/sys/fs/cgroup/memory{path}/memory.limit_in_bytes"));
        assert_eq!(files[..3], v1);
        assert_eq!(files[3..], ["/sys/fs/cgroup/memory.max"]);
        assert!(cgroup_files("nonsense\n::\n").len() <= 1);
        assert!(for_clients_unlimited() >= 1 << 20);
    }
}
