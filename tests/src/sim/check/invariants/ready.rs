//! A ready node has a working voter wherever placement wants one. Otherwise a rolling restart would continue too early
//! and lose a majority.

use super::{Invariant, NodeStep};

#[derive(Default)]
pub(super) struct Ready;

impl Invariant for Ready {
    fn after_step(&mut self, seen: &NodeStep<'_>, bad: &mut Vec<String>) {
        let view = seen.host.view();
        let Some(state) = seen.host.meta_state().filter(|_| view.not_ready.is_none()) else { return };
        for shard in state.groups() {
            for placed in state.replicas(shard).iter().filter(|r| r.node == seen.node) {
                let held = seen.host.replicas().get(shard).is_some_and(|r| {
                    r.id() == placed.id && !r.cannot_serve() && !r.has_no_state() && r.members().is_voter(placed.id)
                });
                // The view shows a failure only after the next step.
                if placed.incarnation != seen.incarnation
                    || (!held && !seen.host.replicas().iter().any(|r| r.cannot_serve()))
                {
                    bad.push(format!(
                        "{:?} says it is ready without its replica {} of {shard:?}",
                        seen.node, placed.id
                    ));
                }
            }
        }
    }
}
