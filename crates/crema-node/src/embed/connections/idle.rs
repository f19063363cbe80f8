//! The open connections of a handle that no call uses.

use super::connection::Connection;
use std::collections::BTreeMap;
use std::time::Duration;

/// Then a connection is replaced, so that a restarted node gets its share again.
const MAX_AGE: Duration = Duration::from_secs(60);
/// As many as calls can run at the same time.
const MOST_OF_NODE: usize = super::SHORT_CALLS as usize;
/// The calls for each leader come in bursts, so all leaders together need more.
const MOST: usize = 4 * MOST_OF_NODE;

#[derive(Debug, Default)]
pub(super) struct Idle {
    /// The last used one is at the end.
    by_node: BTreeMap<u64, Vec<Connection>>,
    /// The node of the last connection that was taken without a wish.
    turn: u64,
    /// The connections that it has got since it last looked for old ones.
    kept: usize,
}

impl Idle {
    /// One to this node.
    pub(super) fn take(&mut self, node: u64) -> Option<Connection> {
        let connections = self.by_node.get_mut(&node)?;
        std::iter::from_fn(|| connections.pop())
            .find_map(|mut found| (is_young(&found) && found.is_quiet()).then_some(found))
    }

    /// The nodes take turns.
    pub(super) fn take_any(&mut self) -> Option<Connection> {
        loop {
            self.by_node.retain(|_, connections| !connections.is_empty());
            self.turn = *self.by_node.range(self.turn + 1..).chain(&self.by_node).next()?.0;
            if let Some(connection) = self.take(self.turn) {
                return Some(connection);
            }
        }
    }

    /// The same, if another one remains.
    pub(super) fn take_spare(&mut self) -> Option<Connection> {
        if self.len() > 1 { self.take_any() } else { None }
    }

    fn len(&self) -> usize {
        self.by_node.values().map(Vec::len).sum()
    }

    pub(super) fn keep(&mut self, connection: Connection) {
        self.kept = (self.kept + 1) % MOST;
        if self.kept == 0 {
            self.retain(is_young);
        }
        let all = self.len();
        let of_node = self.by_node.entry(connection.peer.node).or_default();
        if of_node.len() < MOST_OF_NODE && all < MOST {
            of_node.push(connection);
        }
    }

    pub(super) fn retain(&mut self, stays: impl Fn(&Connection) -> bool) {
        self.by_node.values_mut().for_each(|connections| connections.retain(&stays));
    }
}

fn is_young(connection: &Connection) -> bool {
    connection.opened.elapsed() < MAX_AGE
}
