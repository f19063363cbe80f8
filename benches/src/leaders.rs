//! Finds the leader of each key, as a Redis Cluster client does.

use crate::dev::Dev;
use crate::load::{self, Target};
use crema_core::slot_of;
use crema_tests::process::ports::Use;
use crema_tests::process::resp::{Client, Value};
use crema_tests::process::{Context, Failure, Result};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// Each leader with its keys.
pub(crate) fn leaders(dev: &Dev, keys: u32) -> Result<Vec<Target>> {
    leaders_at(dev.addrs(Use::RedisCluster)[0], keys)
}

/// The same, as the server at this address knows them.
pub(crate) fn leaders_at(addr: SocketAddr, keys: u32) -> Result<Vec<Target>> {
    let arcs = arcs(addr)?;
    let mut by_addr: BTreeMap<SocketAddr, Vec<u32>> = BTreeMap::new();
    for key in 0..keys {
        by_addr.entry(owner(&arcs, &load::key_name(key))?).or_default().push(key);
    }
    Ok(by_addr
        .into_iter()
        .map(|(addr, keys)| Target { keys: Some(Arc::from(keys)), ..Target::anything(addr) })
        .collect())
}

pub(crate) fn leader_of(dev: &Dev, key: &str) -> Result<Target> {
    owner(&arcs(dev.addrs(Use::RedisCluster)[0])?, key).map(Target::anything)
}

fn arcs(addr: SocketAddr) -> Result<Vec<(u16, u16, SocketAddr)>> {
    let mut client = Client::connect(addr, ANSWER_WITHIN).context("connecting to the cluster port")?;
    let slots = client.call("CLUSTER SLOTS").context("CLUSTER SLOTS")?;
    parse_slots(&slots).ok_or_else(|| Failure::new(format!("wrong answer to CLUSTER SLOTS: {slots:?}")))
}

fn owner(arcs: &[(u16, u16, SocketAddr)], key: &str) -> Result<SocketAddr> {
    let slot = slot_of(0, key.as_bytes()).0;
    let arc = arcs.iter().find(|(start, end, _)| (*start..=*end).contains(&slot));
    arc.map(|(.., addr)| *addr).ok_or_else(|| Failure::new(format!("slot {slot} has no leader")))
}

fn parse_slots(answer: &Value) -> Option<Vec<(u16, u16, SocketAddr)>> {
    let Value::Array(arcs) = answer else { return None };
    let arc = |value: &Value| {
        let Value::Array(parts) = value else { return None };
        let [Value::Int(start), Value::Int(end), Value::Array(leader), ..] = &parts[..] else { return None };
        let [Value::Bulk(host), Value::Int(port), ..] = &leader[..] else { return None };
        let ip = std::str::from_utf8(host).ok()?.parse().ok()?;
        let addr = SocketAddr::new(ip, u16::try_from(*port).ok()?);
        Some((u16::try_from(*start).ok()?, u16::try_from(*end).ok()?, addr))
    };
    arcs.iter().map(arc).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_of_an_arc_stands_first() {
        let node = |port| Value::Array(vec![Value::bulk("127.0.0.1"), Value::Int(port), Value::bulk("id")]);
        let arc = |from, to, port| Value::Array(vec![Value::Int(from), Value::Int(to), node(port), node(9)]);
        let answer = Value::Array(vec![arc(0, 8191, 7001), arc(8192, 16383, 7002)]);
        let addr = |port| SocketAddr::from(([127, 0, 0, 1], port));
        assert_eq!(parse_slots(&answer), Some(vec![(0, 8191, addr(7001)), (8192, 16383, addr(7002))]));
        assert_eq!(parse_slots(&Value::Nil), None);
        assert_eq!(parse_slots(&Value::Array(vec![Value::Int(1)])), None);
    }
}
