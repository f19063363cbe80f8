//! The world of [`crema_shard::sim`], with our invariants.

use super::check::invariants::Invariants;
pub use crema_shard::sim::{
    Block, Conditions, DISK_SIZE, Damage, DiskError, Finished, MS, Options, Pair, S, Step, US, World,
};

/// Creates a cluster that is checked at every step.
pub fn checked(options: Options) -> World {
    World::observed(options, Box::new(Invariants::default()))
}
