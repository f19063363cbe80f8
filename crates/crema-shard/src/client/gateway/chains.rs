//! A wide write can fail in its own node, where its home does not see it. Then the node refuses the writes that depend
//! on it. See `docs/design/pipelines.md`.

use super::{Flow, Gateway, Write, WriteState};
use crate::{ClientResult, Completion, ConnId, Refusal};
use crema_core::operation::wide::{Link, Wide};
use crema_core::{MonoTime, ShardId};
use std::collections::BTreeMap;

/// The newest broken chain of each connection.
#[derive(Default)]
pub(crate) struct Chains(BTreeMap<ConnId, u64>);

fn link_of(ops: &[u8]) -> Link {
    Wide::of_request(ops).map_or(Link::None, |wide| wide.link)
}

/// Whether a later write may depend on this one, or this one on an earlier one.
pub(super) fn is_linked(ops: &[u8]) -> bool {
    link_of(ops) != Link::None
}

impl Chains {
    /// Takes a request that ends without an answer of its home. Its result must be a failure for its connection,
    /// which begins a new chain only then.
    pub(crate) fn fail(&mut self, conn: ConnId, ops: &[u8]) {
        if let Link::Plain(chain) | Link::Dependent(chain) = link_of(ops) {
            self.0.entry(conn).and_modify(|newest| *newest = chain.max(*newest)).or_insert(chain);
        }
    }

    /// Whether a later request depends on a failed one.
    #[inline]
    pub(crate) fn refuses(&self, conn: ConnId, ops: &[u8]) -> bool {
        self.0.get(&conn).is_some_and(|newest| matches!(link_of(ops), Link::Dependent(chain) if chain <= *newest))
    }

    pub(crate) fn connection_closed(&mut self, conn: ConnId) {
        self.0.remove(&conn);
    }
}

impl Flow {
    /// Call this before sent writes end at their deadline. The low mark will skip them, and their dependent writes must not
    /// run then, not even a late copy. So those end now, too, with all writes between: the mark passes them in one step.
    pub(super) fn expire_dependent_writes(&mut self, now: MonoTime) {
        let (sent, mut last) = (&mut self.window.make_contiguous()[..self.ever_sent], None);
        for at in 0..sent.len() {
            if Some(at) <= last {
                sent[at].deadline = now;
            }
            if sent[at].deadline <= now && is_linked(&sent[at].ops) {
                // An abandoned write has lost its link.
                let depends = |write: &Write| {
                    write.conn == sent[at].conn
                        && (write.state == WriteState::Abandoned || matches!(link_of(&write.ops), Link::Dependent(_)))
                };
                last = last.max(sent.iter().rposition(depends));
            }
        }
    }
}

impl Gateway {
    /// Call this before writes are sent.
    #[inline]
    pub(super) fn refuse_dependent_writes(&mut self, done: &mut Vec<Completion>) {
        while !self.chains.0.is_empty() {
            let flow = &mut self.flows[ShardId::WIDE];
            let position =
                flow.window.range(flow.ever_sent..).position(|write| self.chains.refuses(write.conn, &write.ops));
            let Some(write) = position.and_then(|position| flow.window.remove(flow.ever_sent + position)) else {
                return;
            };
            let result = ClientResult::NotApplied(Refusal::AfterFailure);
            self.complete(
                ShardId::WIDE,
                None,
                Completion { conn: write.conn, token: write.token, result, grant: None },
                done,
            );
        }
    }
}
