//! Independent operations on many keys.
//!
//! ```text
//!   keys --> this node's replicas answer what they may --> the rest, in requests of limited size
//! ```

use super::{CacheClient, reply_of};
use crate::error::{CacheError, Result};
use crema_core::{Op, OpError, Reply};
use crema_shard::{ClientResult, ReadLevel};
use futures_util::future::join_all;
use std::collections::BTreeMap;

/// A request ends after this many operations or bytes, so that a large batch does not delay other clients.
const MAX_OPERATIONS: usize = 512;
const MAX_BYTES: usize = 256 * 1024;

impl CacheClient {
    /// Executes operations on one key each. They are independent, and some may already have an error. The replies have
    /// their order.
    pub(crate) async fn execute_each(&self, ops: Vec<Result<Op<'_>>>) -> Vec<Result<Reply>> {
        let mut starts = match self.first_slots().await {
            Ok(slots) => slots,
            Err(error) => return ops.into_iter().map(|op| op.and_then(|_| Err(error.clone()))).collect(),
        };
        starts.sort_unstable();
        // A queue for each shard, so that a shard without a leader delays only its own keys.
        let (mut replies, mut queues) = (Vec::with_capacity(ops.len()), BTreeMap::<_, Vec<_>>::new());
        for (i, op) in ops.into_iter().enumerate() {
            replies.push(op.and_then(|op| {
                let reply = (!op.is_write()).then(|| self.read_here(&op, ReadLevel::Linearizable)).flatten();
                if reply.is_none() {
                    let slot = op.slot().unwrap_or_default();
                    queues.entry(starts.partition_point(|start| *start <= slot)).or_default().push((i, op));
                }
                reply.ok_or(CacheError::OutcomeUnknown)
            }));
        }
        for (i, reply) in join_all(queues.values().map(|ops| self.execute_in_order(ops))).await.into_iter().flatten() {
            replies[i] = reply;
        }
        replies
    }

    /// The requests follow each other, so that the last of several values for a key stays.
    async fn execute_in_order(&self, mut rest: &[(usize, Op<'_>)]) -> Vec<(usize, Result<Reply>)> {
        let mut replies = Vec::with_capacity(rest.len());
        while !rest.is_empty() {
            let (part, later) = rest.split_at(length_of_part(rest));
            rest = later;
            for (&(i, op), reply) in part.iter().zip(self.execute_part(part).await) {
                let is_too_large_together = matches!(reply, Ok(Reply::Error(OpError::ReplyTooLarge)));
                replies.push((i, if is_too_large_together { self.execute(op).await } else { reply }));
            }
        }
        replies
    }

    async fn execute_part(&self, part: &[(usize, Op<'_>)]) -> Vec<Result<Reply>> {
        let ops: Vec<Op<'_>> = part.iter().map(|(_, op)| *op).collect();
        let write = ops.iter().any(Op::is_write);
        let result = async { self.result_of(self.request_for_each(&ops)?).await };
        match result.await {
            Ok(ClientResult::Reply(Reply::Array(replies))) => replies.into_iter().map(Ok).collect(),
            Ok(ClientResult::Mixed(results)) => results.into_iter().map(|result| reply_of(result, write)).collect(),
            other => vec![other.and_then(|result| reply_of(result, write)); ops.len()],
        }
    }
}

/// How many operations fit into one request.
pub(crate) fn length_of_part(ops: &[(usize, Op<'_>)]) -> usize {
    let mut bytes = 0;
    let fits = |(_, op): &&(usize, Op<'_>)| {
        bytes += op.key().map_or(0, |key| key.bytes.len()) + if let Op::Set(set) = op { set.value.len() } else { 0 };
        bytes <= MAX_BYTES
    };
    ops.iter().take(MAX_OPERATIONS).take_while(fits).count().max(1)
}
