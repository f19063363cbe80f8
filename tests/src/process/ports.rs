//! Blocks of free loopback ports.
//!
//! They are below the range for outgoing connections, so that no other process takes a port before the node binds it.
//! The first port stays bound as a lock.

use super::{Failure, Result};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU16, Ordering};

/// Most nodes in a block.
pub const MAX_NODES: u16 = 9;
const BLOCK: u16 = 1 + 5 * MAX_NODES;
const FIRST: u16 = 16_384;
const BLOCKS: u16 = 350;

/// The purpose of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// RESP, forwarding.
    Redis,
    /// RESP with redirects.
    RedisCluster,
    /// Gossip.
    Gossip,
    /// Raft and forwarded requests.
    Raft,
    /// The admin API.
    Http,
}

/// Ports for up to [`MAX_NODES`] nodes. Dropping the block frees them.
#[derive(Debug)]
pub struct Block {
    lock: TcpListener,
    first: u16,
}

impl Block {
    /// Nodes count from 1. Ports for the same purpose are consecutive, as `crema dev` needs them.
    pub fn port(&self, node: u64, purpose: Use) -> u16 {
        assert!(
            (1..=u64::from(MAX_NODES)).contains(&node),
            "node {node}: a block has ports for nodes 1 to {MAX_NODES}"
        );
        self.first + 1 + purpose as u16 * MAX_NODES + (node - 1) as u16
    }

    /// The address of `node` for `purpose`.
    pub fn addr(&self, node: u64, purpose: Use) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.port(node, purpose)))
    }

    /// Whether the lock is held. Always true.
    pub fn is_locked(&self) -> bool {
        self.lock.local_addr().is_ok_and(|a| a.port() == self.first)
    }
}

/// Reserves a block of free ports.
pub fn reserve() -> Result<Block> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    // So that processes rarely collide.
    let start = (std::process::id() % u32::from(BLOCKS)) as u16;
    for _ in 0..BLOCKS {
        let at = (start + NEXT.fetch_add(1, Ordering::Relaxed) % BLOCKS) % BLOCKS;
        let first = FIRST + at * BLOCK;
        let Ok(lock) = TcpListener::bind((Ipv4Addr::LOCALHOST, first)) else {
            continue;
        };
        let free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
        if (first + 1..first + BLOCK).all(free) {
            return Ok(Block { lock, first });
        }
    }
    Err(Failure::new(format!("no free block of {BLOCK} ports on loopback above {FIRST}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn all_ports_of_two_blocks_are_different() {
        let blocks = [reserve().unwrap(), reserve().unwrap()];
        let mut seen = BTreeSet::new();
        for block in &blocks {
            assert!(block.is_locked());
            for node in 1..=u64::from(MAX_NODES) {
                for purpose in [Use::Redis, Use::RedisCluster, Use::Gossip, Use::Raft, Use::Http] {
                    assert!(seen.insert(block.port(node, purpose)), "{purpose:?} of node {node} repeats");
                }
            }
        }
        assert_eq!(blocks[0].port(2, Use::Raft), blocks[0].port(1, Use::Raft) + 1);
    }
}
