//! The first requests of a cross-shard transaction share their round trip to write sets on other nodes.
//!
//! ```text
//!   plain requests --> executed as one --all is well--> each gets its replies
//!                                      \--a limit, or a copy among them--> new write sets, and one by one
//! ```

use super::JobRequest;
use super::members::{Opened, Question, Shards, TxnStart};
use crate::extras::author::Author;
use crate::limits::TARGET_ENTRY_BYTES;
use crate::log::codec::OpsRef;
use crate::operation::Op;
use crate::operation::change_feed::SetAuthor;
use crate::operation::cross_shard::{CrossShard, Link};
use crate::reply::Reply;
use bytes::Bytes;

/// With larger replies, a job takes fewer requests.
const MOST_REPLY_BYTES: usize = 4 * TARGET_ENTRY_BYTES;

/// Requests whose operations do not depend on each other's replies.
pub(super) struct Together<'r> {
    pub(super) ops: Vec<Op<'r>>,
    /// Each with the number of its operations.
    requests: Vec<(&'r JobRequest, usize)>,
}

impl<'r> Together<'r> {
    /// `None` unless it can save a round trip.
    pub(super) fn first_of(requests: &'r [JobRequest], start: &TxnStart) -> Option<Together<'r>> {
        start.others.iter().find(|opened| matches!(opened, Opened::Locked(.., None)))?;
        let (mut together, mut bytes) = (Together { ops: Vec::new(), requests: Vec::new() }, 0);
        let is_plain = |op: Op<'_>| op.is_plain() && !op.has_undeclared_keys() && !matches!(op, Op::Message(_));
        for request in requests.iter().take_while(|request| request.refusal.is_none()) {
            let Some(CrossShard { coordinator: None, link, ops }) = CrossShard::of_request(&request.ops) else { break };
            let is_broken =
                matches!(link, Link::Dependent(chain) if start.broken.contains(&(request.tag.session, chain)));
            bytes += ops.len();
            let fits = |ops: &OpsRef<'_>| bytes <= TARGET_ENTRY_BYTES && !is_broken && ops.iter().all(is_plain);
            let Some(ops) = OpsRef::trusted(ops).ok().filter(fits) else { break };
            if start.names_authors {
                let (slot, author) = (ops.iter().next()?.slot()?, Author::of(request.tag, Some(start.id.coordinator)));
                together.ops.push(SetAuthor { slot, author }.into());
            }
            together.ops.extend(ops.iter());
            together.requests.push((request, ops.len()));
        }
        (together.requests.len() > 1).then_some(together)
    }

    /// Divides the reply to all operations. `None` unless the sessions execute each request.
    pub(super) fn replies(&self, all: Reply, start: &TxnStart) -> Option<Vec<Reply>> {
        let Reply::Array(all) = Some(all).filter(|all| all.size() <= MOST_REPLY_BYTES)? else { return None };
        let (mut all, mut sessions) = (all.into_iter(), start.sessions.clone());
        let reply = |&(request, count): &(&JobRequest, usize)| {
            if start.names_authors {
                // The reply to its `SetAuthor`.
                all.next();
            }
            let reply = if count == 1 { all.next()? } else { Reply::Array(all.by_ref().take(count).collect()) };
            let (reply, is_next) =
                (reply.packed(false), sessions.is_next(request.tag) && !sessions.is_full(request.tag));
            is_next.then(|| sessions.executed(request.tag, &reply)).map(|()| reply)
        };
        self.requests.iter().map(reply).collect()
    }
}

/// Drops the changes of the write sets on other nodes. Returns `false` if the job was stopped.
pub(super) fn reset(start: &TxnStart, shards: &dyn Shards) -> bool {
    let remote = |opened: &Opened| if let Opened::Locked(shard, .., None) = opened { Some(*shard) } else { None };
    let steps = start.others.iter().filter_map(remote).map(|shard| (shard, Bytes::new()));
    shards.ask(Question::Execute(steps.collect())).is_some()
}
