//! Helpers for socket addresses.

use std::net::SocketAddr;

/// Whether only this machine can reach the address.
pub fn is_loopback(addr: SocketAddr) -> bool {
    match addr.ip() {
        std::net::IpAddr::V6(v6) => v6.to_canonical().is_loopback(),
        v4 => v4.is_loopback(),
    }
}

/// Parses `host:port`. If the host is a name, uses the IP address of the node's gossip.
pub(crate) fn socket_addr(text: &str, gossip: Option<SocketAddr>) -> Option<SocketAddr> {
    text.parse().ok().or_else(|| gossip.map(|gossip| SocketAddr::new(gossip.ip(), port_of(text))))
}

/// The port of `host:port`, or 0.
pub(crate) fn port_of(addr: &str) -> u16 {
    addr.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0)
}
