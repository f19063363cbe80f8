//! The links to other nodes.

pub mod link;
pub mod paths;
