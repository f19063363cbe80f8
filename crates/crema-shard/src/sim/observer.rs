//! Checks that run with the world.

use crate::Host;
use crate::links::link::split_header;
use crate::message::{KIND_LOG, KIND_RAFT};
use bytes::Bytes;
use crema_core::{Incarnation, NodeId, Now};

/// A node after a step.
#[derive(Clone, Copy)]
pub struct Stepped<'a> {
    /// Its id.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Simulated time in nanoseconds.
    pub at: u64,
    /// Its own clocks.
    pub now: Now,
    /// Its host.
    pub host: &'a Host,
    /// Whether to compare whole logs, which is expensive.
    pub whole: bool,
}

/// A live node.
#[derive(Clone, Copy)]
pub struct LiveNode<'a> {
    /// Its id.
    pub node: NodeId,
    /// Its own clocks.
    pub now: Now,
    /// Its host.
    pub host: &'a Host,
}

/// Watches every step. The methods add a line to `bad` per violation, which goes to [`super::World::violations`].
pub trait Observer: Send {
    /// A process starts, perhaps with an older state.
    fn restarted(&mut self, node: NodeId, incarnation: Incarnation);
    /// Checks a node after a step.
    fn after_step(&mut self, seen: Stepped<'_>, bad: &mut Vec<String>);
    /// Checks all live nodes after a step of `stepped`.
    fn across(&mut self, stepped: NodeId, cluster: &[LiveNode<'_>], bad: &mut Vec<String>);
    /// Checks a frame, even if it is dropped later. `host` may be slightly newer.
    fn sent(&mut self, from: (NodeId, Incarnation), to: NodeId, frame: &Bytes, host: &Host, bad: &mut Vec<String>);
}

/// The Raft messages of a frame, except parts of large ones.
pub fn raft_body(frame: &Bytes) -> Option<Bytes> {
    match *frame.first()? {
        KIND_RAFT => Some(frame.slice(1..)),
        KIND_LOG => split_header(frame).ok().map(|(_, _, body)| body),
        _ => None,
    }
}
