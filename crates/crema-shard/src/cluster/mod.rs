//! The decisions of the whole cluster: its table, bootstrap, recovery, and the placement of shards.

pub mod bootstrap;
pub mod budget;
pub mod placement;
pub mod plan;
pub mod recovery;
pub mod table;
