//! The requests of this node's clients.

pub mod gateway;
pub mod request;
