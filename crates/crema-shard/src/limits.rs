//! Limits of a cluster's size.

use crema_core::SLOT_COUNT;
use serde::Deserialize;
use serde::de::{Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use std::collections::BTreeMap;
use std::marker::PhantomData;

/// A leader does not report a shorter time of a request, see [`crate::effect::Work`].
pub const LEAST_REPORTED_WORK: std::time::Duration = std::time::Duration::from_millis(1);
/// A read with a larger reply waits for earlier writes of its lane: every replica computes the replies of logged reads.
pub const LOGGED_READ_ROOM: u32 = 4 * 1024;
/// Most nodes in the table.
pub const MAX_NODES: usize = 1024;
/// Most replicas of one group.
pub const MAX_REPLICAS: usize = 7;
/// Most data shards.
pub const MAX_SHARDS: u32 = SLOT_COUNT as u32;
/// Longest address: a host name and a port.
pub const MAX_ADDR_BYTES: usize = 260;
/// Longest zone name.
pub const MAX_ZONE_BYTES: usize = 256;
/// All of a node's memory, in the unit in which heartbeats report the usable part.
pub const WHOLE_SHARE: u8 = 64;
/// A huge upload has more than this part of `max_memory`.
pub(crate) const HUGE_UPLOAD_PARTS: u64 = 16;

/// At most `MAX` elements, so that a small message cannot allocate much memory.
pub(crate) fn bounded_vec<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    struct Bounded<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for Bounded<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "at most {MAX} elements")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            while let Some(element) = seq.next_element()? {
                if list.len() == MAX {
                    return Err(A::Error::invalid_length(MAX + 1, &self));
                }
                list.push(element);
            }
            Ok(list)
        }
    }

    from.deserialize_seq(Bounded::<T, MAX>(PhantomData))
}

/// At most `MAX` entries with ascending keys. So a table has only one encoding.
pub(crate) fn bounded_map<'de, D, K, V, const MAX: usize>(from: D) -> Result<BTreeMap<K, V>, D::Error>
where
    D: Deserializer<'de>,
    K: Deserialize<'de> + Ord,
    V: Deserialize<'de>,
{
    struct Bounded<K, V, const MAX: usize>(PhantomData<(K, V)>);

    impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>, const MAX: usize> Visitor<'de> for Bounded<K, V, MAX> {
        type Value = BTreeMap<K, V>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "at most {MAX} entries, ascending")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<BTreeMap<K, V>, A::Error> {
            let mut map = BTreeMap::new();
            while let Some((key, value)) = entries.next_entry()? {
                if map.len() == MAX {
                    return Err(A::Error::invalid_length(MAX + 1, &self));
                }
                if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
                    return Err(A::Error::custom("keys do not ascend"));
                }
                map.insert(key, value);
            }
            Ok(map)
        }
    }

    from.deserialize_map(Bounded::<K, V, MAX>(PhantomData))
}
