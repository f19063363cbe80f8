//! While a follower would answer reads, it has each committed entry, is not ahead of its leader, and no replica leads a
//! later term.

use super::{Invariant, LiveNode};
use crema_core::NodeId;
use crema_shard::replica::Replica;

pub(super) struct FollowerLease;

impl Invariant for FollowerLease {
    fn across(&mut self, _: NodeId, cluster: &[LiveNode<'_>], bad: &mut Vec<String>) {
        for own in cluster {
            let answers = |r: &&Replica| {
                !r.leadership().leads
                    && r.group()
                        .published()
                        .and_then(|p| p.cell().begin())
                        .is_some_and(|seen| own.now.mono.0 < seen.bound)
            };
            for holder in own.host.replicas().awake().filter(answers) {
                for other in cluster.iter().filter_map(|node| node.host.replicas().get(holder.shard())) {
                    let (term, led) = (holder.leadership().term, other.leadership());
                    let fault = match () {
                        () if other.group().raft().committed() > holder.group().raft().last_index() => {
                            "it lacks a committed entry"
                        }
                        () if led.leads && led.term > term => "another replica leads a later term",
                        () if led.leads && led.term == term && other.applied() < holder.applied() => {
                            "it is ahead of its leader"
                        }
                        () => continue,
                    };
                    bad.push(format!("{:?}: {:?} holds a follower's lease, but {fault}", holder.shard(), own.node));
                }
            }
        }
    }
}
