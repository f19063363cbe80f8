//! Faults that a seed may enable.

use crema_shard::sim::rng::Rng;
use std::fmt;
use std::str::FromStr;

/// A type of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Frames are lost.
    Drop,
    /// Frames are late but in order.
    Delay,
    /// Frames overtake each other.
    Reorder,
    /// Frames arrive twice.
    Duplicate,
    /// Two groups of nodes are disconnected.
    Partition,
    /// Frames of one direction are lost.
    OneWay,
    /// One direction is slow.
    Lag,
    /// A leader receives late, and then cannot send. Only enabled by name: it finds some lease mutants much faster.
    Estrange,
    /// Shards split, beside the other faults. Only enabled by name, and then in each seed.
    Split,
    /// The same for merges. Other faults often strike while a shard is sealed.
    Merge,
    /// Connections break.
    Reset,
    /// A full queue drops frames.
    Full,
    /// A node is paused. Its clocks continue.
    Pause,
    /// A node is killed and restarts.
    Kill,
    /// Batches become durable late.
    SlowDisk,
    /// Wall clocks jump, monotonic clocks drift.
    Clock,
    /// No client load, so that groups fall asleep.
    Lull,
    /// Gossip is late, missing, or wrong.
    Gossip,
    /// Leaderships are transferred.
    Transfer,
    /// Connection tasks stop in the middle of a read.
    Stall,
    /// A node shuts down as planned and restarts.
    Stop,
    /// A node restarts without its disk.
    Wipe,
    /// All nodes are killed at once.
    Outage,
    /// Other files fill one disk, or all of them.
    Enospc,
    /// A write or a sync fails. Data since the last sync may be stored in part.
    Eio,
    /// A bit flips on disk.
    BitFlip,
    /// Voters change.
    Voters,
    /// Gossip reports leaders that never existed.
    Lie,
    /// Links are slow, and a client reads a large value many times.
    Burden,
    /// The link between two nodes fails, and other nodes relay their frames. Without this fault, relays lose all frames.
    BrokenLink,
    /// A disk finishes no write for a while.
    StuckDisk,
}

impl Fault {
    /// The faults chosen by default.
    pub const ALL: [Fault; 28] = [
        Fault::Drop,
        Fault::Delay,
        Fault::Reorder,
        Fault::Duplicate,
        Fault::Partition,
        Fault::OneWay,
        Fault::Lag,
        Fault::Reset,
        Fault::Full,
        Fault::Pause,
        Fault::Kill,
        Fault::SlowDisk,
        Fault::Clock,
        Fault::Lull,
        Fault::Gossip,
        Fault::Transfer,
        Fault::Stall,
        Fault::Stop,
        Fault::Wipe,
        Fault::Outage,
        Fault::Enospc,
        Fault::Eio,
        Fault::BitFlip,
        Fault::Voters,
        Fault::Lie,
        Fault::Burden,
        Fault::BrokenLink,
        Fault::StuckDisk,
    ];

    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Drop => "drop",
            Fault::Delay => "delay",
            Fault::Reorder => "reorder",
            Fault::Duplicate => "duplicate",
            Fault::Partition => "partition",
            Fault::OneWay => "oneway",
            Fault::Lag => "lag",
            Fault::Estrange => "estrange",
            Fault::Split => "split",
            Fault::Merge => "merge",
            Fault::Reset => "reset",
            Fault::Full => "full",
            Fault::Pause => "pause",
            Fault::Kill => "kill",
            Fault::SlowDisk => "slowdisk",
            Fault::Clock => "clock",
            Fault::Lull => "lull",
            Fault::Gossip => "gossip",
            Fault::Transfer => "transfer",
            Fault::Stop => "stop",
            Fault::Wipe => "wipe",
            Fault::Outage => "outage",
            Fault::Enospc => "enospc",
            Fault::Eio => "eio",
            Fault::BitFlip => "bit-flip",
            Fault::Voters => "voters",
            Fault::Lie => "lie",
            Fault::Burden => "burden",
            Fault::Stall => "stall",
            Fault::BrokenLink => "broken-link",
            Fault::StuckDisk => "stuck-disk",
        }
    }
}

/// A set of faults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults(Vec<Fault>);

impl Faults {
    /// Every fault.
    pub fn all() -> Self {
        Faults(Fault::ALL.to_vec())
    }

    /// Whether the set contains `fault`.
    pub fn has(&self, fault: Fault) -> bool {
        self.0.contains(&fault)
    }

    /// A random subset, because some bugs show only without certain faults (swarm testing, Groce et al. 2012).
    pub fn swarm(&self, rng: &mut Rng) -> Faults {
        let is_kept = |fault: &Fault| matches!(fault, Fault::Split | Fault::Merge);
        if rng.permille(100) {
            return Faults(self.0.iter().copied().filter(is_kept).collect());
        }
        let part = rng.range(150, 700);
        Faults(self.0.iter().copied().filter(|fault| is_kept(fault) || rng.permille(part)).collect())
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        let names: Vec<&str> = self.0.iter().map(|x| x.name()).collect();
        f.write_str(&names.join(","))
    }
}

impl FromStr for Faults {
    type Err = String;

    /// Names separated by commas, `all` or `none`.
    fn from_str(s: &str) -> Result<Self, String> {
        match s {
            "all" => return Ok(Faults::all()),
            "none" => return Ok(Faults::default()),
            _ => {}
        }
        let mut set = Vec::new();
        for name in s.split(',') {
            if name == "all" {
                set.extend(Fault::ALL);
                continue;
            }
            let mut named = Fault::ALL.into_iter().chain([Fault::Estrange, Fault::Split, Fault::Merge]);
            let Some(fault) = named.find(|f| f.name() == name) else {
                let known: Vec<&str> = Fault::ALL.iter().map(|f| f.name()).collect();
                return Err(format!("unknown fault {name:?}; use all, none, or any of {}", known.join(", ")));
            };
            if !set.contains(&fault) {
                set.push(fault);
            }
        }
        set.sort_unstable();
        Ok(Faults(set))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for text in ["none", "drop,kill", "pause", "enospc,bit-flip"] {
            assert_eq!(text.parse::<Faults>().unwrap().to_string(), text);
        }
        let all = Faults::all();
        assert_eq!(all.to_string().parse::<Faults>().unwrap(), all);
        assert!("drop,flood".parse::<Faults>().is_err());
    }

    #[test]
    fn a_random_set_of_faults_can_be_empty_or_larger() {
        let sizes: Vec<usize> = (0..200).map(|s| Faults::all().swarm(&mut Rng::new(s)).0.len()).collect();
        assert!(sizes.contains(&0));
        assert!(sizes.iter().any(|n| *n > 6));
    }
}
