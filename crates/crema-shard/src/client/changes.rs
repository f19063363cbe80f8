//! Changes of users and settings by this node's clients. See `docs/design/users.md`.
//!
//! ```text
//!   Change --Edit(revision)--> meta group --a new table--> has the new values --> all live nodes have it --> reply
//!     ^------------------------------------------------------ has a later revision without them
//! ```

use crate::context::Context;
use crate::effect::{ClientResult, Completion, Refusal};
use crate::input::{ClientRequest, ConnId, Token};
use crate::message::Control;
use crate::message::shared::{Change, MAX_SHARED_BYTES, MAX_SHARED_ENTRIES, Shared};
use crema_core::version::USERS_VERSION;
use crema_core::{Epoch, MonoTime, Now, Reply, ShardId};
use std::time::Duration;

const PROPOSE_AGAIN: Duration = Duration::from_millis(200);
const CONFLICT: &str = "TRYAGAIN another command has changed this user at the same time; the command was not executed";

#[derive(Default)]
pub(super) struct Changes(Vec<OpenChange>);

struct OpenChange {
    conn: ConnId,
    token: Token,
    deadline: MonoTime,
    change: Change,
    /// The revision and the time of its last proposal.
    proposed: Option<(u64, MonoTime)>,
    /// This node has missed a table, so a proposal may have taken effect and been overwritten.
    is_uncertain: bool,
    /// Of the first table with the new values.
    done: Option<Epoch>,
}

enum Next {
    Wait,
    Propose,
    End(ClientResult),
}

impl OpenChange {
    fn next(&mut self, shared: &Shared, epoch: Epoch, oldest_epoch: Epoch, now: MonoTime) -> Next {
        let (Change { edits, read, count }, is_late) = (&self.change, self.deadline <= now);
        let has_values = || edits.0.iter().all(|edit| shared.has(edit));
        let is_open = self.proposed.is_some_and(|(revision, _)| revision == shared.revision);
        if let Some((revision, _)) = self.proposed.filter(|_| !is_open && self.done.is_none()) {
            self.done = has_values().then_some(epoch);
            self.is_uncertain |= shared.revision != revision + 1;
        }
        let refuse = |text: &str| match self.is_uncertain {
            true => Next::End(ClientResult::Unknown),
            false => Next::End(ClientResult::Reply(Reply::Encoded(format!("-{text}\r\n").into()))),
        };
        match (self.done, self.proposed) {
            (Some(done), _) if is_late || done <= oldest_epoch => {
                Next::End(ClientResult::Reply(count.map_or(Reply::Ok, Reply::Int)))
            }
            (Some(_), _) => Next::Wait,
            (None, Some(_)) if is_late => Next::End(ClientResult::Unknown),
            (None, Some((_, at))) if is_open && now.since(at) < PROPOSE_AGAIN => Next::Wait,
            _ if !has_values() && !read.0.iter().all(|entry| shared.has(entry)) => refuse(CONFLICT),
            _ if shared.edited(edits).is_none() => refuse(&format!(
                "ERR a cluster can have {MAX_SHARED_ENTRIES} users with {MAX_SHARED_BYTES} bytes of rules: remove some first"
            )),
            _ => {
                self.proposed = Some((shared.revision, now));
                Next::Propose
            }
        }
    }
}

impl Changes {
    pub(super) fn begin(&mut self, cx: &mut Context, request: &ClientRequest, change: &[u8], now: Now) {
        let ClientRequest { conn, token, deadline, .. } = *request;
        let is_possible = cx.state.as_ref().is_some_and(|state| state.cluster_version >= USERS_VERSION);
        let refusal = match (postcard::from_bytes(change), cx.refusal(ShardId::META, now)) {
            _ if !is_possible => Refusal::NotReady,
            (Err(_), _) => Refusal::TooLarge,
            (_, Some(refusal)) => refusal,
            (Ok(change), None) => {
                let open =
                    OpenChange { conn, token, deadline, change, proposed: None, is_uncertain: false, done: None };
                return self.0.push(open);
            }
        };
        cx.out.completions.push(Completion::of(request, ClientResult::NotApplied(refusal)));
    }

    /// Returns whether any has moved on.
    pub(super) fn advance(&mut self, cx: &mut Context, now: Now) -> bool {
        let Some(state) = cx.state.as_ref().filter(|_| !self.0.is_empty()).cloned() else { return false };
        let live = cx.links.peers().values().filter(|peer| peer.live_since.is_some());
        let oldest_epoch = live.map(|peer| peer.epoch).min().unwrap_or(state.epoch);
        let (mut changes, mut has_moved) = (std::mem::take(&mut self.0), false);
        // A change of a transaction can build on the one before it.
        let mut busy = Vec::new();
        changes.retain_mut(|open| {
            let next = match busy.contains(&open.conn) {
                true if now.mono < open.deadline => Next::Wait,
                true => Next::End(ClientResult::NotApplied(Refusal::NotReady)),
                false => open.next(&state.shared, state.epoch, oldest_epoch, now.mono),
            };
            has_moved |= !matches!(next, Next::Wait);
            match next {
                Next::Wait => {}
                Next::Propose if cx.leads_meta() => cx.propose_edits(state.shared.revision, open.change.edits.clone()),
                // To all nodes, because the known leader may be only a hint.
                Next::Propose => {
                    cx.control_to_all(&Control::Edit {
                        revision: state.shared.revision,
                        edits: open.change.edits.clone(),
                    });
                }
                Next::End(result) => {
                    cx.out.completions.push(Completion {
                        conn: open.conn,
                        token: open.token,
                        result,
                        reservation: None,
                    });
                    return false;
                }
            }
            busy.extend(open.done.is_none().then_some(open.conn));
            true
        });
        self.0 = changes;
        has_moved
    }

    pub(super) fn connection_closed(&mut self, conn: ConnId) {
        self.0.retain(|change| change.conn != conn);
    }
}
