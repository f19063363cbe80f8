//! A replica acknowledges only durable entries (Raft, figure 2; etcd 14370).

use super::Invariant;
use crema_core::{Incarnation, NodeId};
use crema_shard::Host;
use crema_shard::message::{Body, Envelope};
use raft::eraftpb::MessageType;

#[derive(Default)]
pub(super) struct Durable;

impl Invariant for Durable {
    fn sent(
        &mut self,
        from: NodeId,
        _incarnation: Incarnation,
        _to: NodeId,
        envelope: &Envelope,
        host: &Host,
        bad: &mut Vec<String>,
    ) {
        let Body::Raft(m) = &envelope.body else { return };
        if m.msg_type != MessageType::MsgAppendResponse || m.reject {
            return;
        }
        let Some(replica) = host.replicas().get(envelope.shard).filter(|r| !r.cannot_serve()) else { return };
        // The node may have replaced the sender since.
        if m.from != replica.id().0 {
            return;
        }
        // Entries of an earlier term may have been overwritten. They are never committed: the later term is durable
        // before the message leaves.
        if m.term < replica.leadership().term.0 {
            return;
        }
        let durable = replica.group().persisted_index().0;
        if m.index > durable {
            bad.push(format!(
                "{:?}: {from:?} acknowledges entry {} but is durable up to {durable}",
                envelope.shard, m.index
            ));
        }
    }
}
