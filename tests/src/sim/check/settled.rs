//! Checks that a read settles an unknown write: if the write's node has answered a later read without the write's value,
//! that value never appears.

use crate::sim::model::{Command, Ended, Record};
use crema_core::{NodeId, Reply};
use std::collections::BTreeMap;

/// A node, and the number of its process.
pub type Gateway = (NodeId, u64);

/// The places in a history that the promise is about.
#[derive(Debug, Default)]
pub struct CheckedPlaces {
    /// The writes that a gateway has reported as unknown.
    pub unknown: Vec<(usize, Gateway)>,
    /// The linearizable reads, also those in scripts.
    pub reads: BTreeMap<usize, Gateway>,
}

/// No other write has this value.
fn value_of(command: &Command) -> Option<&[u8]> {
    match command {
        Command::SetNx(value) | Command::Append(value) | Command::CompareAndSet { value, .. } => Some(value),
        other => other.sets(),
    }
}

/// `None` unless it is an answered GET.
fn shows(read: &Record, value: &[u8]) -> Option<bool> {
    match (&read.command, &read.ended) {
        (Command::Get | Command::PairHalf(_), Some(Ended::Replied(Reply::Bulk(found)))) => {
            Some(found.windows(value.len()).any(|part| part == value))
        }
        (Command::Get | Command::PairHalf(_), Some(Ended::Replied(Reply::Nil))) => Some(false),
        _ => None,
    }
}

/// Checks a history in the order of calls.
pub fn check(history: &[Record], claims: &CheckedPlaces) -> Result<(), String> {
    for (place, gateway) in &claims.unknown {
        let write = &history[*place];
        let Some(value) = value_of(&write.command) else { continue };
        let of_gateway = claims.reads.range(place..).filter(|(_, at)| *at == gateway).map(|(read, _)| &history[*read]);
        let lacks =
            |read: &&Record| read.key == write.key && read.call > write.ret && shows(read, value) == Some(false);
        let Some(first) = of_gateway.filter(lacks).min_by_key(|read| read.ret) else { continue };
        // The two keys of a pair can be evicted one by one.
        let is_alike = |read: &&Record| (&read.key, &read.command) == (&first.key, &first.command);
        let mut later = history[*place..].iter().filter(is_alike).filter(|read| read.call > first.ret);
        if let Some(later) = later.find(|read| shows(read, value) == Some(true)) {
            return Err(format!(
                "{}: the write at {} was unknown at {}, and {:?} has answered a read at {} without it. It shows at {}",
                write.key, write.call, write.ret, gateway.0, first.call, later.call
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_read_at_the_same_node_settles_a_write() {
        let record = |command, call: u64, ended| Record {
            key: "r".into(),
            conn: 1,
            command,
            call,
            ret: call + 2,
            call_ns: 0,
            ret_ns: 0,
            ended: Some(ended),
        };
        for (read_at, node, is_right) in [(5, 1, false), (5, 2, true), (2, 1, true)] {
            let history = [
                record(Command::Set(b"v1,".to_vec()), 1, Ended::Unknown),
                record(Command::Get, read_at, Ended::Replied(Reply::Nil)),
                record(Command::Get, 9, Ended::Replied(Reply::Bulk("v1,".into()))),
            ];
            let claims = CheckedPlaces { unknown: vec![(0, (NodeId(1), 1))], reads: [(1, (NodeId(node), 1))].into() };
            assert_eq!(check(&history, &claims).is_ok(), is_right, "{read_at} at node {node}");
        }
    }
}
