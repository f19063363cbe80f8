//! A wide write can fail in its gateway, where its home does not see it. Then the gateway refuses the writes that depend
//! on it. See `docs/design/pipelines.md`.

use super::{Flow, Gateway, Write, WriteState};
use crate::{ClientResult, Completion, ConnId, Refusal};
use crema_core::operation::wide::{Link, Wide};
use crema_core::{MonoTime, ShardId};
use std::collections::BTreeMap;

/// The newest broken chain of each connection.
#[derive(Default)]
pub(super) struct Chains(BTreeMap<ConnId, u64>);

fn link_of(ops: &[u8]) -> Link {
    Wide::of_request(ops).map_or(Link::None, |wide| wide.link)
}

impl Chains {
    /// Takes a request that ends without an answer of its home.
    pub(super) fn fail(&mut self, conn: ConnId, ops: &[u8]) {
        if let Link::Plain(chain) | Link::Dependent(chain) = link_of(ops) {
            self.0.insert(conn, chain);
        }
    }

    pub(super) fn connection_closed(&mut self, conn: ConnId) {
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
            if sent[at].deadline <= now
                && let Link::Plain(chain) | Link::Dependent(chain) = link_of(&sent[at].ops)
            {
                // An abandoned write has lost its link.
                let depends = |write: &Write| {
                    write.conn == sent[at].conn
                        && (write.state == WriteState::Abandoned || link_of(&write.ops) == Link::Dependent(chain))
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
            let (flow, broken) = (&mut self.flows[ShardId::WIDE], &self.chains.0);
            let is_refused = |conn, ops| broken.get(&conn).is_some_and(|chain| link_of(ops) == Link::Dependent(*chain));
            let position = flow.window.range(flow.ever_sent..).position(|write| is_refused(write.conn, &write.ops));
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
