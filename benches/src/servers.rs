//! The processes of one system, and what they use.

use crate::dev::Dev;
use crema_tests::process::ports::Block;
use crema_tests::process::{Context, Process, Result, Scratch};
use std::time::Duration;

/// Dropping it ends the processes.
pub(crate) enum Servers {
    Crema(Dev),
    Others { processes: Vec<Process>, _block: Block, _scratch: Scratch },
}

/// What processes use, together with their children.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Processor time since the start.
    pub cpu: Duration,
    /// Resident memory. Memory that processes share counts once for each.
    pub rss_bytes: u64,
}

struct Stat {
    pid: u32,
    parent: u32,
    ticks: u64,
    pages: u64,
}

impl Servers {
    pub(crate) fn others(processes: Vec<Process>, block: Block, scratch: Scratch) -> Servers {
        Servers::Others { processes, _block: block, _scratch: scratch }
    }

    pub(crate) fn usage(&self) -> Result<Usage> {
        usage(self.pids())
    }

    /// Without their children.
    pub(crate) fn pids(&self) -> Vec<u32> {
        match self {
            Servers::Crema(dev) => vec![dev.pid()],
            Servers::Others { processes, .. } => processes.iter().map(Process::pid).collect(),
        }
    }
}

pub(crate) fn usage(roots: Vec<u32>) -> Result<Usage> {
    let entries = std::fs::read_dir("/proc").context("/proc")?.flatten();
    let all: Vec<Stat> = entries.filter_map(|entry| stat(entry.file_name().to_str()?.parse().ok()?)).collect();
    let (ticks, pages) = sum(&all, roots);
    Ok(Usage {
        cpu: Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64),
        rss_bytes: pages * rustix::param::page_size() as u64,
    })
}

/// Ticks and pages of some processes and all their descendants.
fn sum(all: &[Stat], mut family: Vec<u32>) -> (u64, u64) {
    let (mut ticks, mut pages, mut next) = (0, 0, 0);
    while let Some(&pid) = family.get(next) {
        family.extend(all.iter().filter(|other| other.parent == pid).map(|child| child.pid));
        if let Some(own) = all.iter().find(|other| other.pid == pid) {
            ticks += own.ticks;
            pages += own.pages;
        }
        next += 1;
    }
    (ticks, pages)
}

fn stat(pid: u32) -> Option<Stat> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name before it can contain spaces.
    let fields: Vec<&str> = text.rsplit_once(") ")?.1.split(' ').collect();
    let field = |i: usize| fields.get(i)?.parse::<u64>().ok();
    Some(Stat { pid, parent: u32::try_from(field(1)?).ok()?, ticks: field(11)? + field(12)?, pages: field(21)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_count_and_others_do_not() {
        let stat = |pid, parent, ticks, pages| Stat { pid, parent, ticks, pages };
        let all = [stat(5, 1, 1, 10), stat(6, 5, 2, 20), stat(7, 6, 4, 40), stat(8, 1, 8, 80)];
        assert_eq!(sum(&all, vec![5]), (7, 70));
        assert_eq!(sum(&all, vec![6, 8]), (14, 140));
    }

    #[test]
    fn this_process_has_resident_memory() {
        assert!(usage(vec![std::process::id()]).unwrap().rss_bytes > 100_000);
    }
}
