//! What the protocols of one node work on.

pub(crate) mod disk_watch;
