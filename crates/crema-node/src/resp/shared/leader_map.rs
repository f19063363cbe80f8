//! What a node tells the Rust client about the leaders, in its reply to `HELLO 2 LEADERS`. See `docs/design/rust-api.md`.

use crema_core::Slot;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The option of HELLO, and the field of its reply.
pub(crate) const LEADERS: &str = "leaders";

/// Programs of different releases exchange it, so it may only get further fields at its end.
///
/// A node is named by the tag at the end of its clients' ids, because a client knows that of each connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaderMap {
    pub cluster: u128,
    /// The first slot of each range that has one leader, ascending, with that leader.
    pub leaders: Vec<(u16, Option<u64>)>,
    /// The host and the standalone port of each leader that has one.
    pub addrs: Vec<(u64, (String, u16))>,
    /// The addresses of the client and of the node, as the node sees them.
    pub ends: Option<[SocketAddr; 2]>,
}

impl LeaderMap {
    pub(crate) fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("plain data always encodes")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<LeaderMap> {
        postcard::take_from_bytes(bytes).ok().map(|(map, _)| map)
    }

    pub(crate) fn leader_of(&self, slot: Slot) -> Option<u64> {
        self.leaders[..self.leaders.partition_point(|(first, _)| *first <= slot.0)].last()?.1
    }
}

/// A listener on all interfaces reports an IPv4 client with an IPv6 address.
pub(crate) fn canonical(ends: [SocketAddr; 2]) -> [SocketAddr; 2] {
    ends.map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn its_bytes_stay_and_later_fields_are_ignored() {
        let map = LeaderMap {
            cluster: 5,
            leaders: vec![(0, Some(2)), (300, None), (301, Some(1))],
            addrs: vec![(2, ("a".to_owned(), 7))],
            ends: Some([SocketAddr::from(([1, 2, 3, 4], 5)); 2]),
        };
        let bytes = b"\x05\x03\x00\x01\x02\xac\x02\x00\xad\x02\x01\x01\x01\x02\x01a\x07\x01\x00\x01\x02\x03\x04\x05\x00\x01\x02\x03\x04\x05";
        assert_eq!(map.encode(), bytes);
        assert_eq!(LeaderMap::decode(&[&bytes[..], b"later"].concat()), Some(map.clone()));
        assert_eq!([0, 299, 300, 16_383].map(|slot| map.leader_of(Slot(slot))), [Some(2), Some(2), None, Some(1)]);
        assert_eq!(LeaderMap::default().leader_of(Slot(0)), None);
    }
}
