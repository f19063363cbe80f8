//! The keys and values that a node publishes about itself.
//!
//! ```text
//!   n/id n/raft n/redis n/rc n/http n/inc   id, addresses and incarnation
//!   n/sentinel                              one more address
//!   m/<name>                                custom metadata
//!   st = up | left                          set last at the start: a peer that has it has all of the above
//!   l/<shard> = <epoch>:<term>              this node leads the shard
//! ```
//!
//! Keys are never deleted, because a deleted key can reset a peer that is behind. Keys are printable ASCII, because
//! chitchat panics on others. Values are short, because one that is too long blocks all later ones.
//!
//! Invalid values of other nodes are ignored and counted. They never cause a panic.

use crema_core::{Epoch, Incarnation, NodeId, SLOT_COUNT, ShardId, Term};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Limit for a value.
pub const MAX_VALUE_BYTES: usize = 1024;
/// Limit for the name of a metadata entry.
pub const MAX_METADATA_KEY_BYTES: usize = 64;
/// Limit for one node.
pub const MAX_METADATA_ENTRIES: usize = 32;
/// Limit for `host:port`: a DNS name of 253 characters and a port.
pub const MAX_ADDR_BYTES: usize = 253 + 6;

pub(crate) const STATE_KEY: &str = "st";
pub(crate) const STATE_UP: &str = "up";
pub(crate) const STATE_LEFT: &str = "left";
pub(crate) const NODE_PREFIX: &str = "n/";
pub(crate) const METADATA_PREFIX: &str = "m/";
pub(crate) const LEADER_PREFIX: &str = "l/";

/// A node's published data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeMeta {
    /// Counted from 1.
    pub node_id: NodeId,
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// `host:port` for other nodes.
    pub raft_addr: String,
    /// `host:port` of the Redis listener that accepts any key.
    pub redis_addr: Option<String>,
    /// `host:port` of the Redis Cluster listener.
    pub redis_cluster_addr: Option<String>,
    /// `host:port` of the Sentinel listener.
    pub sentinel_addr: Option<String>,
    /// `host:port` of the HTTP listener.
    pub http_addr: Option<String>,
    /// The address for gossip.
    pub gossip_addr: SocketAddr,
    /// Custom entries, such as `zone`; at most [`MAX_METADATA_ENTRIES`].
    pub metadata: BTreeMap<String, String>,
}

/// Why gossip cannot publish a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// Node ids count from 1.
    #[error("node id 0 is not valid: ids count from 1")]
    NodeIdZero,
    /// Other nodes could not connect to this address.
    #[error("{field} {value}: {reason}")]
    Address {
        /// The name of the setting.
        field: &'static str,
        /// Its value, shortened.
        value: String,
        /// The problem.
        reason: &'static str,
    },
    /// The name of a metadata entry is invalid.
    #[error("metadata key {0}: 1 to {MAX_METADATA_KEY_BYTES} printable ASCII characters without space are allowed")]
    MetadataKey(String),
    /// The value of a metadata entry is invalid.
    #[error("metadata value of {0}: at most {MAX_VALUE_BYTES} bytes without control characters are allowed")]
    MetadataValue(String),
    /// There are too many metadata entries.
    #[error("more than {MAX_METADATA_ENTRIES} metadata entries")]
    TooManyMetadata,
}

/// A node's claim to lead a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderClaim {
    /// The shard.
    pub shard: ShardId,
    /// The term in which it leads.
    pub term: Term,
    /// The placement epoch of the shard.
    pub epoch: Epoch,
}

/// The result of reading another node's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParsedNode {
    /// Some keys have not arrived yet.
    Incomplete,
    /// A required value is invalid.
    Malformed(&'static str),
    /// All required values are valid.
    Complete {
        /// Boxed, because the other variants are small.
        meta: Box<NodeMeta>,
        /// Whether it has left.
        left: bool,
        /// The number of invalid optional values.
        ignored: u32,
    },
}

/// The node's keys and values, in the order in which they must be set.
pub fn encode_node(meta: &NodeMeta) -> Result<Vec<(String, String)>, KeyError> {
    if meta.node_id.0 == 0 {
        return Err(KeyError::NodeIdZero);
    }
    let mut pairs =
        vec![("n/id".to_owned(), meta.node_id.to_string()), ("n/inc".to_owned(), meta.incarnation.to_string())];
    let addrs = [
        ("n/raft", "raft address", Some(&meta.raft_addr)),
        ("n/redis", "redis address", meta.redis_addr.as_ref()),
        ("n/rc", "redis cluster address", meta.redis_cluster_addr.as_ref()),
        ("n/sentinel", "sentinel address", meta.sentinel_addr.as_ref()),
        ("n/http", "http address", meta.http_addr.as_ref()),
    ];
    for (key, field, addr) in addrs {
        let Some(addr) = addr else { continue };
        check_addr(addr).map_err(|reason| KeyError::Address { field, value: shorten(addr), reason })?;
        pairs.push((key.to_owned(), addr.clone()));
    }
    if meta.metadata.len() > MAX_METADATA_ENTRIES {
        return Err(KeyError::TooManyMetadata);
    }
    for (name, value) in &meta.metadata {
        pairs.push(encode_metadata(name, value)?);
    }
    pairs.push((STATE_KEY.to_owned(), STATE_UP.to_owned()));
    Ok(pairs)
}

/// The key and value of one metadata entry.
pub fn encode_metadata(name: &str, value: &str) -> Result<(String, String), KeyError> {
    if !is_metadata_key(name) {
        return Err(KeyError::MetadataKey(shorten(name)));
    }
    if !is_value(value) {
        return Err(KeyError::MetadataValue(shorten(name)));
    }
    Ok((format!("{METADATA_PREFIX}{name}"), value.to_owned()))
}

/// The key and value of a claim, or `None` for an unknown shard or term 0.
pub fn encode_claim(claim: LeaderClaim) -> Option<(String, String)> {
    let valid = is_shard(claim.shard) && claim.term.0 > 0;
    valid.then(|| (format!("{LEADER_PREFIX}{}", claim.shard), format!("{}:{}", claim.epoch, claim.term)))
}

/// Reads another node's keys. `name` is its chitchat name, which must equal its id. Skips unknown keys.
pub fn parse_node<'a>(
    name: &str,
    gossip_addr: SocketAddr,
    pairs: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> ParsedNode {
    let (mut id, mut incarnation, mut raft, mut state) = (None, None, None, None);
    let (mut redis, mut redis_cluster, mut sentinel, mut http) = (None, None, None, None);
    let mut metadata = BTreeMap::new();
    let mut ignored = 0;
    for (key, value) in pairs {
        match key {
            "n/id" => id = Some(value),
            "n/inc" => incarnation = Some(value),
            "n/raft" => raft = Some(value),
            "n/redis" => redis = Some(value),
            "n/rc" => redis_cluster = Some(value),
            "n/sentinel" => sentinel = Some(value),
            "n/http" => http = Some(value),
            STATE_KEY => state = Some(value),
            _ => {
                let Some(name) = key.strip_prefix(METADATA_PREFIX) else {
                    continue;
                };
                if is_metadata_key(name) && is_value(value) && metadata.len() < MAX_METADATA_ENTRIES {
                    metadata.insert(name.to_owned(), value.to_owned());
                } else {
                    ignored += 1;
                }
            }
        }
    }
    let Some(state) = state else {
        return ParsedNode::Incomplete;
    };
    let Some(node_id) = id.and_then(parse_number).filter(|id| *id > 0) else {
        return ParsedNode::Malformed("node id");
    };
    if parse_number(name) != Some(node_id) {
        return ParsedNode::Malformed("node id and gossip name differ");
    }
    let Some(incarnation) = incarnation.and_then(parse_incarnation) else {
        return ParsedNode::Malformed("incarnation");
    };
    let Some(raft_addr) = raft.filter(|addr| check_addr(addr).is_ok()) else {
        return ParsedNode::Malformed("raft address");
    };
    let mut optional = |addr: Option<&str>| {
        let addr = addr?;
        if check_addr(addr).is_err() {
            ignored += 1;
            return None;
        }
        Some(addr.to_owned())
    };
    let (redis_addr, redis_cluster_addr, http_addr) = (optional(redis), optional(redis_cluster), optional(http));
    let sentinel_addr = optional(sentinel);
    // A later version may add states. The node still runs.
    if state != STATE_UP && state != STATE_LEFT {
        ignored += 1;
    }
    ParsedNode::Complete {
        meta: Box::new(NodeMeta {
            node_id: NodeId(node_id),
            incarnation,
            raft_addr: raft_addr.to_owned(),
            redis_addr,
            redis_cluster_addr,
            sentinel_addr,
            http_addr,
            gossip_addr,
            metadata,
        }),
        left: state == STATE_LEFT,
        ignored,
    }
}

/// Reads a claim from a key without its `l/`, and its value.
pub fn parse_claim(shard: &str, value: &str) -> Option<LeaderClaim> {
    let shard = ShardId(u32::try_from(parse_number(shard)?).ok()?);
    let (epoch, term) = value.split_once(':')?;
    let (epoch, term) = (Epoch(parse_number(epoch)?), Term(parse_number(term)?));
    (is_shard(shard) && term.0 > 0).then_some(LeaderClaim { shard, term, epoch })
}

/// Whether the shard can exist: the meta group, or one of at most as many shards as slots. Limits the memory that
/// claims of other nodes can use.
pub fn is_shard(shard: ShardId) -> bool {
    shard.is_meta() || shard.0 < u32::from(SLOT_COUNT)
}

/// Checks a `host:port` for other nodes: a DNS name, an IPv4 address or an IPv6 address in brackets, and a port.
pub fn check_addr(addr: &str) -> Result<(), &'static str> {
    if addr.len() > MAX_ADDR_BYTES {
        return Err("too long for host:port");
    }
    if let Ok(socket) = addr.parse::<SocketAddr>() {
        return match socket {
            _ if socket.port() == 0 => Err("port 0 cannot be connected to"),
            _ if socket.ip().is_unspecified() => {
                Err("the unspecified address cannot be connected to; name a reachable one")
            }
            _ => Ok(()),
        };
    }
    let Some((host, port)) = addr.rsplit_once(':') else {
        return Err("expected host:port");
    };
    match parse_number(port) {
        Some(1..=65_535) => {}
        _ => return Err("the port must be a number from 1 to 65535"),
    }
    let named = !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'));
    if !named {
        return Err("the host must be a DNS name, an IPv4 address or an IPv6 address in brackets");
    }
    // Without this check, "1.2.3.400" would fail later, as an unknown DNS name.
    let looks_like_v4 = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if looks_like_v4 && host.parse::<IpAddr>().is_err() {
        return Err("not an IPv4 address");
    }
    Ok(())
}

/// Accepts only the canonical form, so that two keys never mean the same shard.
fn parse_number(text: &str) -> Option<u64> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let canonical = digits && (text == "0" || !text.starts_with('0'));
    canonical.then(|| text.parse().ok()).flatten()
}

fn parse_incarnation(text: &str) -> Option<Incarnation> {
    let hex = text.len() == 32 && text.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'a'..=b'f'));
    hex.then(|| text.parse().ok()).flatten()
}

fn is_metadata_key(name: &str) -> bool {
    (1..=MAX_METADATA_KEY_BYTES).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_graphic())
}

fn is_value(value: &str) -> bool {
    value.len() <= MAX_VALUE_BYTES && !value.chars().any(char::is_control)
}

/// Quotes, escapes and shortens a value for an error.
pub(crate) fn shorten(text: &str) -> String {
    const SHOWN_CHARS: usize = 64;
    let head: String = text.chars().take(SHOWN_CHARS).collect();
    let more = if head.len() < text.len() { "…" } else { "" };
    format!("{head:?}{more}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Rng;

    fn gossip_addr() -> SocketAddr {
        "10.0.0.7:8001".parse().unwrap()
    }

    fn full() -> NodeMeta {
        NodeMeta {
            node_id: NodeId(7),
            incarnation: Incarnation(0x0123_4567_89ab_cdef),
            raft_addr: "node-7.crema:9001".into(),
            redis_addr: Some("10.0.0.7:6379".into()),
            redis_cluster_addr: Some("[fe80::1]:7379".into()),
            sentinel_addr: None,
            http_addr: Some("node_7:8080".into()),
            gossip_addr: gossip_addr(),
            metadata: BTreeMap::from([("zone".into(), "eu west 1".into()), ("rack".into(), String::new())]),
        }
    }

    fn parse(pairs: &[(String, String)]) -> ParsedNode {
        parse_node("7", gossip_addr(), pairs.iter().map(|(k, v)| (k.as_str(), v.as_str())))
    }

    #[test]
    fn a_node_round_trips() {
        let bare = NodeMeta {
            redis_addr: None,
            redis_cluster_addr: None,
            sentinel_addr: None,
            http_addr: None,
            metadata: BTreeMap::new(),
            ..full()
        };
        for meta in [full(), bare] {
            let mut pairs = encode_node(&meta).unwrap();
            let expected = |left| ParsedNode::Complete { meta: Box::new(meta.clone()), left, ignored: 0 };
            assert_eq!(parse(&pairs), expected(false));
            pairs.last_mut().unwrap().1 = STATE_LEFT.into();
            assert_eq!(parse(&pairs), expected(true));
        }
    }

    #[test]
    fn a_node_is_incomplete_until_all_keys_arrived() {
        let pairs = encode_node(&full()).unwrap();
        for len in 0..pairs.len() {
            assert_eq!(parse(&pairs[..len]), ParsedNode::Incomplete, "{len} keys");
        }
    }

    #[test]
    fn own_values_are_validated() {
        let refused = |change: fn(&mut NodeMeta)| {
            let mut meta = full();
            change(&mut meta);
            encode_node(&meta).unwrap_err()
        };
        assert_eq!(refused(|m| m.node_id = NodeId(0)), KeyError::NodeIdZero);
        for bad in [
            "",
            "host",
            "host:",
            "host:0",
            "host:65536",
            "host:+1",
            "0.0.0.0:1",
            "[::]:1",
            "::1:5",
            "ho st:1",
            "hé:1",
            "1.2.3.400:1",
            "h\n:1",
        ] {
            let mut meta = full();
            meta.raft_addr = bad.into();
            let error = encode_node(&meta).unwrap_err();
            assert!(matches!(error, KeyError::Address { field: "raft address", .. }), "{bad:?}: {error}");
        }
        assert!(matches!(refused(|m| m.http_addr = Some("x".into())), KeyError::Address { field: "http address", .. }));
        assert!(matches!(refused(|m| m.raft_addr = format!("{}:1", "a".repeat(300))), KeyError::Address { .. }));
        assert!(matches!(refused(|m| drop(m.metadata.insert("zöne".into(), "a".into()))), KeyError::MetadataKey(_)));
        assert!(matches!(refused(|m| drop(m.metadata.insert("é".into(), "a".into()))), KeyError::MetadataKey(_)));
        assert!(matches!(refused(|m| drop(m.metadata.insert(String::new(), "a".into()))), KeyError::MetadataKey(_)));
        assert!(matches!(
            refused(|m| drop(m.metadata.insert("a".into(), "é".repeat(513)))),
            KeyError::MetadataValue(_)
        ));
        assert!(matches!(refused(|m| drop(m.metadata.insert("a".into(), "\n".into()))), KeyError::MetadataValue(_)));
        assert!(matches!(
            refused(|m| drop(m.metadata.insert("a".into(), "x".repeat(1025)))),
            KeyError::MetadataValue(_)
        ));
        assert_eq!(
            refused(|m| m.metadata = (0..33).map(|i| (format!("k{i}"), String::new())).collect()),
            KeyError::TooManyMetadata
        );
        assert!(encode_metadata("a", &"x".repeat(1024)).is_ok());
    }

    #[test]
    fn invalid_values_of_other_nodes_are_ignored_and_counted() {
        let with = |key: &str, value: &str| {
            let mut pairs = encode_node(&full()).unwrap();
            pairs.retain(|(k, _)| k != key);
            pairs.push((key.into(), value.into()));
            parse(&pairs)
        };
        for (key, value) in [
            ("n/id", "0"),
            ("n/id", "07"),
            ("n/id", "+7"),
            ("n/id", "8"),
            ("n/raft", "0.0.0.0:1"),
            ("n/raft", ""),
            ("n/inc", "12"),
            ("n/inc", "+0000000000000000123456789abcdef"),
        ] {
            assert!(matches!(with(key, value), ParsedNode::Malformed(_)), "{key}={value}");
        }
        for (key, value) in [("n/redis", "x"), ("m/é", "x"), ("m/a", "\u{7f}"), ("st", "purple"), ("m/", "x")] {
            let ParsedNode::Complete { ignored, left, .. } = with(key, value) else { panic!("{key}={value}") };
            assert_eq!((ignored, left), (1, false), "{key}={value}");
        }
        assert!(matches!(with("n/new", "?"), ParsedNode::Complete { ignored: 0, .. }));
        let crowd: Vec<_> = (0..100).map(|i| (format!("m/x{i}"), "y".to_owned())).collect();
        let pairs = [encode_node(&full()).unwrap(), crowd].concat();
        let ParsedNode::Complete { meta, ignored, .. } = parse(&pairs) else { panic!() };
        assert_eq!((meta.metadata.len(), ignored), (MAX_METADATA_ENTRIES, 70));
    }

    #[test]
    fn claims_round_trip_and_only_in_canonical_form() {
        for shard in [0, 1, 16_383, ShardId::META.0] {
            let claim = LeaderClaim { shard: ShardId(shard), term: Term(u64::MAX), epoch: Epoch(0) };
            let (key, value) = encode_claim(claim).unwrap();
            assert_eq!(parse_claim(key.strip_prefix("l/").unwrap(), &value), Some(claim));
        }
        assert_eq!(encode_claim(LeaderClaim { shard: ShardId(16_384), term: Term(1), epoch: Epoch(1) }), None);
        assert_eq!(encode_claim(LeaderClaim { shard: ShardId(1), term: Term(0), epoch: Epoch(1) }), None);
        for (shard, value) in [
            ("16384", "1:1"),
            ("01", "1:1"),
            ("+1", "1:1"),
            ("", "1:1"),
            ("1", ""),
            ("1", ":"),
            ("1", "1:"),
            ("1", ":1"),
            ("1", "1:0"),
            ("1", "1:1:1"),
            ("1", "-1:1"),
            ("1", "1:18446744073709551616"),
            ("é", "é"),
        ] {
            assert_eq!(parse_claim(shard, value), None, "{shard} {value}");
        }
    }

    #[test]
    fn random_texts_never_panic() {
        let mut rng = Rng::from_clock();
        let alphabet: Vec<char> = "0123456789:.[]/abcnidmst é\u{1F600}\0-+".chars().collect();
        for _ in 0..20_000 {
            let mut text =
                || (0..rng.below(12)).map(|_| alphabet[rng.below(alphabet.len() as u64) as usize]).collect::<String>();
            let pairs = [("st", text()), ("n/id", text()), ("n/raft", text()), ("n/inc", text()), ("m/a", text())];
            let _ = parse_node(&text(), gossip_addr(), pairs.iter().map(|(k, v)| (*k, v.as_str())));
            let _ = parse_claim(&text(), &text());
            let _ = shorten(&text());
        }
    }
}
