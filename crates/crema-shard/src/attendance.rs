//! Which nodes stop, and which votes a group must give up to go on without them. See "Planned stop" in
//! `docs/design/membership.md`.

use crate::members::{ConfChangeKind, Member, Members};
use crema_core::{Incarnation, NodeId, ReplicaId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a group can expect of a member's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// It answers, and does not plan to stop.
    Stays,
    /// It answers, but is about to stop.
    Stops,
    /// It has stopped as planned.
    Stopped,
    /// It does not answer, for another reason.
    Silent,
}

/// The presence of each node's incarnation. It is empty, and all nodes count as staying, while no node stops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attendance {
    nodes: Option<Arc<BTreeMap<(NodeId, Incarnation), Presence>>>,
    min_replicas_to_write: Option<u64>,
    has_disk: bool,
}

/// See [`crate::HostConfig::min_replicas_to_write`].
pub fn default_min_replicas_to_write(has_disk: bool, replicas: usize) -> u64 {
    u64::from(has_disk && replicas >= 3)
}

impl Attendance {
    /// See [`crate::HostConfig::min_replicas_to_write`].
    pub(crate) fn new(
        nodes: impl Iterator<Item = ((NodeId, Incarnation), Presence)>,
        min_replicas_to_write: Option<u64>,
        has_disk: bool,
    ) -> Attendance {
        Attendance { nodes: Some(Arc::new(nodes.collect())), min_replicas_to_write, has_disk }
    }

    pub(crate) fn of(&self, member: &Member) -> Presence {
        let Some(nodes) = &self.nodes else { return Presence::Stays };
        nodes.get(&(member.node, member.incarnation)).copied().unwrap_or(Presence::Silent)
    }

    /// The step that leaves the votes to those that stay, if they are no majority. `own` leads.
    ///
    /// It takes all others at once. One that still answers may have just ended, because the rest were a majority then.
    /// Placement wants so many `replicas`.
    pub(crate) fn demotion(&self, members: &Members, own: ReplicaId, replicas: usize) -> Option<ConfChangeKind> {
        let stays = |member: &Member| self.of(member) == Presence::Stays;
        let answers = |member: &Member| matches!(self.of(member), Presence::Stays | Presence::Stops);
        // The group has a majority now, but not after the planned stops.
        let is_due = !members.has_quorum(stays) && members.has_quorum(answers);
        if !is_due || members.is_joint() || !members.get(own).is_some_and(|own| stays(&own)) {
            return None;
        }
        let others_needed =
            self.min_replicas_to_write.unwrap_or(default_min_replicas_to_write(self.has_disk, replicas));
        if members.voters.iter().filter(|voter| stays(voter)).count() as u64 <= others_needed {
            return None;
        }
        let mut others = members.voters.iter().filter(|voter| !stays(voter)).map(|voter| voter.id);
        Some(ConfChangeKind::Demote(std::array::from_fn(|_| others.next())))
    }
}

#[cfg(test)]
mod tests {
    use super::Presence::*;
    use super::*;
    use crate::members::ConfStep;
    use crema_core::Epoch;

    /// Replica 1 leads. Returns the demoted replicas.
    fn demoted(nodes: &[Presence], min_replicas: Option<u64>, has_disk: bool) -> Vec<u64> {
        let all =
            (1..=nodes.len() as u64).map(|n| Member { id: ReplicaId(n), node: NodeId(n), incarnation: Incarnation(1) });
        let mut members = Members::bootstrapped(&Vec::from_iter(all), Epoch(1));
        let attendance = members.all().zip(nodes).map(|(member, is)| ((member.node, member.incarnation), *is));
        let attendance = Attendance::new(attendance, min_replicas, has_disk);
        for change in attendance
            .demotion(&members, ReplicaId(1), nodes.len())
            .into_iter()
            .flat_map(|first| [first, ConfChangeKind::Leave])
        {
            let step = ConfStep { change, epoch: Epoch(1) };
            assert_eq!(members.objection(&step), None);
            members.apply(&step);
        }
        assert_eq!(attendance.demotion(&members, ReplicaId(1), nodes.len()), None);
        members.learners.iter().map(|learner| learner.id.0).collect()
    }

    #[test]
    fn a_group_gives_up_votes_only_if_a_stop_would_cost_its_majority() {
        for (nodes, expected) in [
            (&[Stays, Stops][..], &[2][..]),
            (&[Stays, Stays, Stops], &[]),
            (&[Stays, Stops, Stops], &[2, 3]),
            (&[Stays, Stops, Stopped], &[2, 3]),
            (&[Stays, Stops, Silent], &[2, 3]),
            (&[Stays, Silent, Silent], &[]),
            (&[Stops, Stops, Stays], &[]),
            (&[Stays, Stays, Stops, Stops, Stopped], &[3, 4, 5]),
            (&[Stays, Stops, Silent, Silent, Stopped], &[]),
        ] {
            assert_eq!(demoted(nodes, None, false), expected, "{nodes:?}");
        }
    }

    #[test]
    fn three_replicas_with_disks_keep_two_voters_unless_the_setting_allows_one() {
        for (nodes, min_replicas, has_disk, expected) in [
            (&[Stays, Stops, Silent][..], None, true, &[][..]),
            (&[Stays, Stops, Silent], Some(0), true, &[2, 3]),
            (&[Stays, Stops, Silent], Some(1), false, &[]),
            (&[Stays, Stops], None, true, &[2]),
            (&[Stays, Stops], Some(1), true, &[]),
            (&[Stays, Stays, Stops, Stops, Stopped], None, true, &[3, 4, 5]),
        ] {
            assert_eq!(demoted(nodes, min_replicas, has_disk), expected, "{nodes:?} {min_replicas:?}");
        }
    }
}
